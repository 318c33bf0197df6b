//! Clients that try to connect only once. If such an attempt leaks a session, no later CONNECT
//! replaces that session, so the final checks find the leak.

use std::sync::Arc;

use sluice_harness::support::{Connect, Level};
use tokio::time::sleep;

use crate::connection::try_open;
use crate::rng::Rng;
use crate::run::{Phase, Simulation};

pub(crate) async fn run(sim: Arc<Simulation>, mut rng: Rng) {
    sim.subscribed().await;
    for number in (0..).take_while(|_| sim.phase() == Phase::Run) {
        let name = format!("v{number}");
        sim.non_persistent.lock().insert(name.clone());
        drop(try_open(&sim, &name, &Connect::new(Level::V5, &name), 1024, &mut rng).await);
        sleep(rng.ms(0, 2000)).await;
    }
}
