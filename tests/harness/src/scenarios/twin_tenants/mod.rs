//! Two tenants with equal topics, client IDs, user names, groups and packet IDs do random operations
//! at the same time, while nodes crash. Each must get what it would get from a broker of its own.
//!
//! The seed determines all operations, and the verdict does not depend on timing: subscriptions
//! change only between rounds, when every promised message has arrived.

mod device;
mod model;
mod tenant;

use std::ops::Range;

use tenant::{Names, Round, Tenant};

use crate::support::{Broker, Random};

const ROUNDS: [Round; 3] = [Round::Calm, Round::Reconnects, Round::Crash];
/// The operations of each tenant in one round, and the further ones after a crash.
const OPERATIONS: usize = 24;
const AFTER_CRASH: usize = 8;

/// `default`, or the seed in `SLUICE_TENANTS_SEED`.
pub fn seeds(default: Range<u64>) -> Range<u64> {
    let seed = std::env::var("SLUICE_TENANTS_SEED").map(|seed| seed.parse::<u64>().unwrap());
    seed.map_or(default, |seed| seed..seed + 1)
}

/// Needs new nodes with the settings of [`crate::operator::setup_basic`].
pub fn run(nodes: &mut [Broker], seed: u64, crashes: usize) {
    eprintln!("SLUICE_TENANTS_SEED={seed}");
    let mut random = Random::seeded(seed);
    // One tenant's name begins with the other's, and both are also levels of their topics.
    let names = Names {
        topics: &["plant", "plant/7", "/plant", "acme/plant/7", "acme2/plant/7", "$app/plant"],
        filters: &[
            "#",
            "+",
            "+/+",
            "plant/#",
            "plant/7",
            "+/plant/#",
            "acme/#",
            "acme2/#",
            "$app/#",
        ],
        group: (*random.pick(&["$share/pool/", "$queue/"]), *random.pick(&["#", "plant/#"])),
    };
    let mut tenants =
        ["acme", "acme2"].map(|name| Tenant::create(nodes, name, names, random.next_u64()));
    let mut has_crashed = false;
    for round in ROUNDS.repeat(crashes) {
        eprintln!("--- {round:?}");
        in_parallel(&mut tenants, |tenant| {
            // After a crash, a cluster moves partitions at a time that the test does not know.
            tenant.model.is_lossless = round == Round::Calm && !has_crashed;
            tenant.change_subscriptions(nodes);
            tenant.settle(nodes);
        });
        in_parallel(&mut tenants, |tenant| (0..OPERATIONS).for_each(|_| tenant.act(nodes, round)));
        if round == Round::Crash {
            let node = random.below(nodes.len());
            eprintln!("--- node {node} is killed");
            nodes[node].kill_and_restart();
            has_crashed = true;
            in_parallel(&mut tenants, |tenant| {
                tenant.lose_node(node);
                (0..AFTER_CRASH).for_each(|_| tenant.act(nodes, round));
            });
        }
        in_parallel(&mut tenants, |tenant| tenant.settle(nodes));
    }
    // Checks the retained messages after the last crash, and looks for late foreign ones.
    in_parallel(&mut tenants, |tenant| {
        tenant.subscribe(0, ("", "#"), 1);
        tenant.subscribe(0, ("", "$app/#"), 1);
        tenant.settle(nodes);
    });
    let delivered = tenants.map(|tenant| tenant.model.delivered());
    eprintln!("--- the oracles have checked {delivered:?} copies");
    assert!(!delivered.contains(&0));
}

fn in_parallel(tenants: &mut [Tenant; 2], work: impl Fn(&mut Tenant) + Sync) {
    let [first, second] = tenants;
    std::thread::scope(|scope| {
        scope.spawn(|| work(first));
        work(second);
    });
}
