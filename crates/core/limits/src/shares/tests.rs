use std::sync::Arc;

use sluice_mqtt::ClientId;

use super::ledger::RETURN_PERIOD;
use super::*;

const LIMIT: u64 = 9600;

fn shares(resource: SharedResource, tenants: usize) -> Arc<Shares> {
    let shares = Shares::new(resource);
    shares.set_tenants(move || tenants);
    shares
}

/// Tenant 0 stands for the clients outside tenants.
fn client(tenant: usize) -> ClientId {
    ClientId::new(&if tenant == 0 { "c".into() } else { format!("$tenant/t{tenant}/c") })
}

/// Takes as much as the tenant can get.
fn fill(shares: &Shares, tenant: usize) -> u64 {
    (0..LIMIT).take_while(|_| shares.try_add(&client(tenant), 1, LIMIT)).count() as u64
}

/// Returns a function that gives a number below its argument.
fn random(mut state: u64) -> impl FnMut(u64) -> u64 {
    move |bound| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) % bound
    }
}

/// QTA-8.
#[tokio::test(start_paused = true)]
async fn no_sequence_of_requests_takes_the_share_of_another_tenant() {
    for (resource, seed) in
        SharedResource::with_reserve().flat_map(|it| (1..40).map(move |n| (it, n)))
    {
        let mut below = random(seed);
        let tenants = [1, 2, 3, 11][below(4) as usize];
        let (shares, share) = (shares(resource, tenants), guaranteed_share(LIMIT, tenants));
        let mut used = vec![0; tenants + 1];
        for _ in 0..500 {
            let tenant = below(tenants as u64 + 1) as usize;
            let largest = [share, LIMIT / 8, LIMIT][below(3) as usize];
            let (id, amount) = (client(tenant), 1 + below(largest));
            let growth = [Growth::New, Growth::OfExisting][below(2) as usize];
            if below(5) == 0 {
                shares.remove(&id, amount.min(used[tenant]));
                used[tenant] -= amount.min(used[tenant]);
                tokio::time::advance(RETURN_PERIOD / 4 * below(4) as u32).await;
            } else if shares.admits(&id, amount, LIMIT, growth) {
                shares.add(&id, amount);
                used[tenant] += amount;
            } else {
                assert!(used[tenant] + amount > share, "{resource:?}, seed {seed}");
            }
            let promised: u64 = used.iter().map(|used| share.max(*used)).sum();
            assert!(promised <= LIMIT, "{resource:?}, seed {seed}: {used:?}");
        }
    }
}

/// A restart ends the clean sessions, and the node forgets whose they were.
#[test]
fn tenants_get_back_what_they_had_in_any_order() {
    for seed in 1..200 {
        let mut below = random(seed);
        let tenants = [1, 2, 3, 11][below(4) as usize];
        let before = shares(SharedResource::Sessions, tenants);
        let mut devices = Vec::new();
        for _ in 0..300 {
            let largest = 1 + below(tenants as u64 + 1);
            let (id, amount) = (client(below(largest) as usize), 1 + below(LIMIT / 50));
            devices.extend(before.try_add(&id, amount, LIMIT).then_some((id, amount)));
        }
        let after = shares(SharedResource::Sessions, tenants);
        while !devices.is_empty() {
            let (id, amount) = devices.swap_remove(below(devices.len() as u64) as usize);
            assert!(after.try_add(&id, amount, LIMIT), "seed {seed}");
        }
    }
}

#[test]
fn tenants_that_come_later_find_a_reserve() {
    for resource in SharedResource::with_reserve() {
        let shares = shares(resource, 11);
        let taken = [1, 2, 3, 0].map(|tenant| fill(&shares, tenant));
        assert_eq!(taken, [LIMIT * 3 / 4, LIMIT / 12, LIMIT / 24, LIMIT / 96], "{resource:?}");
        assert_eq!(shares.refused(RETURN_PERIOD).len(), 4);
    }
}

#[test]
fn nothing_is_reserved_without_tenants() {
    for resource in SharedResource::with_reserve() {
        assert_eq!(fill(&shares(resource, 0), 0), LIMIT, "{resource:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn room_that_ends_with_a_connection_is_kept_for_a_while() {
    for resource in SharedResource::with_reserve() {
        let is_kept =
            matches!(resource.sharing(), Sharing::Reserve { ends_with_connection: true, .. });
        let shares = shares(resource, 2);
        let [had, _] = [1, 2].map(|tenant| fill(&shares, tenant));
        tokio::time::advance(RETURN_PERIOD * 7 / 2).await;
        shares.remove(&client(1), had);
        tokio::time::advance(RETURN_PERIOD).await;
        assert_eq!(fill(&shares, 2) == 0, is_kept, "{resource:?}");
        if is_kept {
            assert_eq!(fill(&shares, 1), had, "{resource:?}");
            shares.remove(&client(1), had);
            tokio::time::advance(2 * RETURN_PERIOD).await;
            assert_eq!(fill(&shares, 2), LIMIT * 3 / 4 - LIMIT / 8, "{resource:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_counts_once_from_its_start() {
    for resource in SharedResource::with_reserve() {
        let shares = shares(resource, 1);
        let other = ClientId::new("$tenant/t1/other");
        let (mut first, mut second) = (shares.begin(&client(1)), shares.begin(&other));
        assert!(first.try_add(LIMIT / 2, Some(LIMIT), Growth::New));
        assert!(!second.try_add(LIMIT / 2, Some(LIMIT), Growth::New));
        shares.add(&client(1), LIMIT / 4);
        assert!(second.try_add(LIMIT / 4, Some(LIMIT), Growth::New));
        drop((first, second));
        assert_eq!(fill(&shares, 1), LIMIT / 2, "{resource:?}");
    }
}
