//! A position that many callers need, and that one round of work raises for all of them.

use sluice_cluster_control::Watched;
use sluice_storage::LogOffset;
use tokio::sync::Mutex;

#[derive(Default)]
pub(crate) struct Rounds {
    reached: Watched<LogOffset>,
    running: Mutex<()>,
}

impl Rounds {
    pub(crate) fn reached(&self) -> LogOffset {
        *self.reached.borrow()
    }

    /// Runs `round`, unless that of another caller reaches `needed` first. A round returns the
    /// position that it has reached, and only one runs at a time. Cancel safe: yes.
    pub(crate) async fn reach<E>(
        &self,
        needed: LogOffset,
        round: impl Future<Output = Result<LogOffset, E>>,
    ) -> Result<(), E> {
        // Callers leave together. If each had to take the lock, each would wait for all other
        // tasks of the node to run once, and a busy node would finish only a few a second.
        let _running = tokio::select! {
            biased;
            () = self.reached.wait_for(|reached| (*reached >= needed).then_some(())) => return Ok(()),
            running = self.running.lock() => running,
        };
        let position = round.await?;
        self.reached.change(|reached| *reached = position);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, poll_fn, ready};
    use std::sync::Arc;
    use std::task::Poll;

    use futures_util::FutureExt;
    use sluice_telemetry::task;
    use tokio::sync::oneshot;

    use super::*;

    const ONE: LogOffset = LogOffset::new(1);
    const TWO: LogOffset = LogOffset::new(2);

    #[tokio::test]
    async fn callers_do_not_wait_for_each_other_on_a_busy_node() {
        let rounds = Arc::new(Rounds::default());
        let (finish, finished) = oneshot::channel();
        let mut first = Box::pin(rounds.reach(ONE, finished));
        assert!((&mut first).now_or_never().is_none());
        let call = |_| {
            let rounds = Arc::clone(&rounds);
            task::spawn("caller", async move { rounds.reach::<()>(ONE, pending()).await })
        };
        let callers = Vec::from_iter((0..1000).map(call));
        task::spawn("last in line", ready(())).await.unwrap();

        finish.send(ONE).unwrap();
        first.await.unwrap();
        let mut turns = 0;
        let busy = poll_fn(move |context| {
            turns += 1;
            context.waker().wake_by_ref();
            if callers.iter().all(|it| it.is_finished()) {
                Poll::Ready(turns)
            } else {
                Poll::Pending
            }
        });
        let turns = task::spawn("busy", busy).await.unwrap();
        assert!(turns < 5, "{turns}");
    }

    #[tokio::test]
    async fn a_caller_runs_its_own_round_if_an_earlier_one_falls_short() {
        for outcome in [Some(Ok(ONE)), Some(Err(())), None] {
            let rounds = Rounds::default();
            let (finish, finished) = oneshot::channel();
            let mut first = Box::pin(rounds.reach(ONE, finished.map(Result::unwrap)));
            let mut second = Box::pin(rounds.reach::<()>(TWO, ready(Ok(TWO))));
            assert!(
                (&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none()
            );
            if let Some(outcome) = outcome {
                finish.send(outcome).unwrap();
                assert_eq!((&mut first).await, outcome.map(drop));
            }
            drop(first);
            second.await.unwrap();
            assert_eq!(rounds.reached(), TWO);
        }
    }
}
