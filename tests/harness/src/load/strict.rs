//! Starts the clients of a strict run, and collects their results at the end.

use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::publisher::Publisher;
use super::shared::{Phase, Shared};
use super::subscriber::Subscriber;
use crate::support::{Level, Random, TIMEOUT};

pub struct Clients {
    pub shared: Arc<Shared>,
    runtime: Runtime,
    /// The clients that have not started yet.
    waiting: (Vec<Publisher>, Vec<Subscriber>),
    kinds: Vec<(Level, u8)>,
    publishers: Vec<JoinHandle<()>>,
    others: Vec<JoinHandle<()>>,
}

impl Clients {
    /// Creates the session of one subscriber for each protocol level and QoS in `kinds`.
    pub fn subscribe(
        addresses: impl IntoIterator<Item = SocketAddrV4>,
        kinds: &[(Level, u8)],
        publishers: usize,
        random: &mut Random,
    ) -> Clients {
        let shared = Arc::new(Shared::strict(kinds.len(), publishers));
        shared.set_addresses(addresses);
        let runtime = Runtime::new().unwrap();
        let subscriber = |(index, kind): (usize, &(Level, u8))| {
            let subscribed = Subscriber::strict(&shared, index, *kind, random.next_u64());
            runtime.block_on(async { timeout(TIMEOUT, subscribed).await }).expect("no SUBACK")
        };
        let subscribers = kinds.iter().enumerate().map(subscriber).collect();
        let publisher = |index| Publisher::new(&shared, index, random.next_u64());
        let (waiting, kinds) =
            (((0..publishers).map(publisher).collect(), subscribers), kinds.into());
        Clients { shared, runtime, waiting, kinds, publishers: Vec::new(), others: Vec::new() }
    }

    pub fn start(&mut self) {
        let (publishers, subscribers) = std::mem::take(&mut self.waiting);
        subscribers.into_iter().for_each(|subscriber| self.spawn(subscriber.run()));
        self.publishers = publishers.into_iter().map(|it| self.runtime.spawn(it.run())).collect();
    }

    /// Runs a further client, which must end after [`Phase::Load`].
    pub fn spawn(&mut self, client: impl Future<Output = ()> + Send + 'static) {
        self.others.push(self.runtime.spawn(client));
    }

    /// Lets all clients finish. Returns the errors and the number of received messages.
    ///
    /// Gives up when no new message has arrived for `stall`. The total time has no limit, because
    /// the subscribers fall far behind on a busy machine.
    pub fn finish(self, stall: Duration) -> (Vec<String>, u64) {
        let (shared, mut deadline, mut progress) = (&self.shared, Instant::now() + stall, 0);
        shared.advance_to(Phase::Finish);
        let mut have_finished = |clients: &[JoinHandle<()>]| loop {
            let received = shared.counts().ok;
            if received > progress {
                (deadline, progress) = (Instant::now() + stall, received);
            }
            let is_done = clients.iter().all(JoinHandle::is_finished);
            if is_done || shared.is_over() || Instant::now() >= deadline {
                return is_done;
            }
            std::thread::sleep(Duration::from_millis(20));
        };
        if !have_finished(&self.publishers) {
            shared.report_error("publishers are still waiting for acknowledgements".to_owned());
        }
        have_finished(&self.others);
        shared.advance_to(Phase::End);
        for client in self.publishers.into_iter().chain(self.others) {
            let ended = self.runtime.block_on(async { timeout(TIMEOUT, client).await });
            ended.expect("a client does not end").unwrap();
        }
        let mut errors = shared.errors();
        errors.extend(self.kinds.iter().enumerate().filter_map(|(index, kind)| {
            let missing = shared.missing(index)?;
            Some(format!("subscriber {kind:?}: acknowledged messages are missing: {missing}"))
        }));
        // Print the result now. The check of the brokers' logs may panic on a follow-on error,
        // which would hide the original one.
        let counts = shared.counts();
        eprintln!("{} messages, {} repeats, errors: {errors:?}", counts.ok, counts.duplicated);
        (errors, counts.ok)
    }
}
