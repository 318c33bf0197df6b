//! Starts all clients of a run, and collects their results at the end.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::publisher::Publisher;
use super::shared_state::{Phase, SharedState};
use super::subscriber::Subscriber;
use crate::support::{Level, Random};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Creates subscribers that have received SUBACK.
pub fn subscribe_all(
    state: &Arc<SharedState>,
    kinds: &[(Level, u8)],
    random: &mut Random,
) -> Vec<Subscriber> {
    let subscriber = |&(level, qos): &(Level, u8)| {
        let mut subscriber = Subscriber::new(Arc::clone(state), level, qos, random.next_u64());
        assert!(subscriber.subscribe(), "no SUBACK");
        subscriber
    };
    kinds.iter().map(subscriber).collect()
}

/// The running clients.
pub struct Clients {
    state: Arc<SharedState>,
    publishers: Vec<JoinHandle<()>>,
    subscribers: Vec<JoinHandle<Subscriber>>,
}

impl Clients {
    pub fn start(
        state: &Arc<SharedState>,
        subscribers: Vec<Subscriber>,
        publishers: usize,
        random: &mut Random,
    ) -> Clients {
        let spawn = |subscriber: Subscriber| std::thread::spawn(move || subscriber.run());
        let subscribers = subscribers.into_iter().map(spawn).collect();
        let publishers = (0..publishers)
            .map(|index| {
                let publisher = Publisher::new(Arc::clone(state), index, random.next_u64());
                std::thread::spawn(move || publisher.run())
            })
            .collect();
        Clients { state: Arc::clone(state), publishers, subscribers }
    }

    /// Lets all clients finish. Returns the errors and the number of received messages.
    ///
    /// Gives up when no new message has arrived for `timeout`. The total time has no limit, because
    /// the subscribers fall far behind on a busy machine.
    pub fn finish(self, timeout: Duration) -> (Vec<String>, usize) {
        let (mut deadline, mut progress) = (Instant::now() + timeout, 0);
        let state = &self.state;
        if state.phase() == Phase::Load {
            state.set_phase(Phase::Finish);
        }
        let mut keep_waiting = |done: bool| {
            let received = state.received.load(Ordering::Relaxed);
            if received > progress {
                (deadline, progress) = (Instant::now() + timeout, received);
            }
            !done && state.phase() != Phase::End && Instant::now() < deadline
        };
        while keep_waiting(self.publishers.iter().all(JoinHandle::is_finished)) {
            std::thread::sleep(POLL_INTERVAL);
        }
        if !self.publishers.iter().all(JoinHandle::is_finished) {
            state.report_error("publishers are still waiting for acknowledgements".to_owned());
        }
        while keep_waiting(self.subscribers.iter().all(JoinHandle::is_finished)) {
            std::thread::sleep(POLL_INTERVAL);
        }
        state.set_phase(Phase::End);
        self.publishers.into_iter().for_each(|publisher| publisher.join().unwrap());
        let subscribers: Vec<Subscriber> =
            self.subscribers.into_iter().map(|subscriber| subscriber.join().unwrap()).collect();
        let mut errors = state.errors();
        let (mut received, mut repeats) = (0, 0);
        for subscriber in subscribers {
            repeats += subscriber.repeats();
            match subscriber.check() {
                Ok(messages) => received += messages,
                Err(error) => errors.push(error),
            }
        }
        // Print the result now. The check of the brokers' logs may panic on a follow-on error,
        // which would hide the original one.
        eprintln!("{received} messages, {repeats} repeats, errors: {errors:?}");
        (errors, received)
    }
}
