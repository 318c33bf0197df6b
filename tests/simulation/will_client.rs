//! A client that connects with a Will, and ends its connections in different ways.

use std::sync::Arc;

use sluice_harness::support::{Connect, Level, Will};
use tokio::time::{sleep, timeout};

use crate::connection::{ConnectionEnd, open, try_open};
use crate::history::FIRST_WILL_PUBLISHER;
use crate::rng::Rng;
use crate::run::{Phase, Simulation};

/// What must happen to a Will.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExpectedWill {
    /// It is published.
    Published,
    /// It is not published.
    Cancelled,
    /// It may be published.
    Either,
}

pub(crate) async fn run(sim: Arc<Simulation>, number: u32, mut rng: Rng) {
    let name = format!("m{number}");
    let level = *rng.pick(&[Level::V311, Level::V5]);
    let persistent = rng.chance_per_mille(500);
    if !persistent {
        sim.non_persistent.lock().insert(name.clone());
    }
    let publisher = FIRST_WILL_PUBLISHER + number;
    let mut connection = 0;
    // The number of the connection that was left open, and the count of outages at that time.
    let mut previous: Option<(u32, usize)> = None;
    sim.subscribed().await;
    while sim.phase() == Phase::Run {
        connection += 1;
        let topic = format!("w/{name}");
        let payload = format!("{publisher}/{connection}/");
        let will = Will::new(&topic, &payload).qos(2);
        let connect = Connect::new(level, &name).will(will);
        let connect = if persistent { connect.persistent() } else { connect };
        let key = (publisher, connection);
        sim.history.lock().publish(key, &topic, 2, false);
        sim.history.lock().attempt(key);
        let accepted = if sim.scenario.nodes == 1 {
            Some(open(&sim, &name, &connect, &mut rng).await)
        } else {
            let buffer_bytes = rng.between(256, 16_384) as usize;
            try_open(&sim, &name, &connect, buffer_bytes, &mut rng).await
        };
        let Some((mut client, _, _)) = accepted else {
            // The node may have stored the claim on the session even though CONNECT failed. If
            // another node takes over the session before that claim is undone, that node publishes
            // the Will.
            sim.expect_will(key, ExpectedWill::Either);
            sleep(rng.ms(1, 300)).await;
            continue;
        };
        // This connection has taken over the previous one, whose Will is now due.
        if let Some((previous, outages)) = previous.take() {
            let without_outage = sim.outages.lock().len() == outages;
            sim.expect_will(
                (publisher, previous),
                if without_outage { ExpectedWill::Published } else { ExpectedWill::Either },
            );
        }
        let ended = timeout(rng.ms(10, 2000), client.recv(&sim, &name)).await;
        if let Ok(end) = ended {
            let lost = matches!(end, Err(ConnectionEnd::PowerLost | ConnectionEnd::Closed));
            sim.trace.note(&name, format_args!("connection lost: {lost}"));
            if !sim.may_fail() {
                sim.trace.report_violation(&name, format_args!("unexpected end {end:?}"));
            }
            sim.expect_will(key, ExpectedWill::Either);
            continue;
        }
        match rng.below(3) {
            0 => {
                drop(client);
                sim.trace.note(&name, "drops the connection");
                sim.expect_will(key, ExpectedWill::Published);
            }
            1 => {
                let read = client.disconnect(&sim, &name).await;
                sim.trace.note(&name, "disconnects");
                sim.expect_will(
                    key,
                    if read { ExpectedWill::Cancelled } else { ExpectedWill::Either },
                );
            }
            _ => {
                sim.keep_open(client, rng.ms(3000, 5000));
                sim.trace.note(&name, "leaves the connection open");
                previous = Some((connection, sim.outages.lock().len()));
            }
        }
        sleep(rng.ms(0, 1500)).await;
    }
    sim.trace.note(&name, "ended");
}
