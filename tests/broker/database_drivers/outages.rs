//! An outage refuses logins with "server unavailable", and ends without help.

use std::assert_matches;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use serde_json::json;
use sluice_harness::databases::{Kind, PASSWORD, USER};
use sluice_harness::operator::Operator;
use sluice_harness::support::{Client, Connect, SetOnDrop};
use sluice_harness::tokens::answer;

use super::{SECRET, Site, UNAVAILABLE, login};

#[track_caller]
fn await_recovery(site: &Site) {
    site.broker.eventually("a login", |_| {
        let code = site.answer("pump");
        assert_matches!(code, 0 | UNAVAILABLE, "{code:#x}");
        code == 0
    });
}

pub(super) fn a_wrong_database_password_is_an_outage(site: &Site) {
    site.configure(&json!({ "password": format!("{PASSWORD}-2") }));
    site.expect_failure(match site.database.kind() {
        Kind::Postgresql => "password authentication failed",
        Kind::Mariadb => "Access denied",
        Kind::Redis => "WRONGPASS",
    });
}

pub(super) fn a_closed_connection_refuses_no_login(site: &Site) {
    site.configure(&json!({ "poolSize": 1 }));
    assert_eq!(site.answer("pump"), 0);
    site.database.run(&match site.database.kind() {
        Kind::Postgresql => "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
                             WHERE application_name = 'sluice'"
            .to_owned(),
        Kind::Mariadb => format!("KILL USER {USER}"),
        Kind::Redis => format!("CLIENT KILL USER {USER}"),
    });
    assert_eq!(site.answer("pump"), 0);
}

pub(super) fn a_hung_server_is_an_outage(site: &Site) {
    site.configure(&json!({ "timeoutMs": 500, "poolSize": 1 }));
    await_recovery(site);
    site.database.freeze();
    // One login gets the open connection, and the other waits for it.
    thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| assert_eq!(site.answer("pump"), UNAVAILABLE));
        }
    });
    // This one has to connect.
    site.expect_failure("no response within 500 ms");
    site.database.thaw();
    await_recovery(site);
}

pub(super) fn postgresql_ends_an_abandoned_query(site: &Site) {
    let query = "SELECT password_hash, pg_sleep(999) FROM users WHERE name = ${username}";
    site.configure(&json!({ "timeoutMs": 300, "loginQuery": query }));
    assert_eq!(site.answer("pump"), UNAVAILABLE);
    site.configure(&json!({}));
    let sleeping = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    site.broker.eventually("the end of the query", |_| site.database.run(sleeping) == "0");
}

pub(super) fn the_broker_starts_without_the_database(site: &mut Site) {
    site.configure(&json!({}));
    site.database.crash();
    site.broker.restart();
    site.operator = Operator::login(&site.broker);
    site.expect_failure("Connection refused");
    assert_eq!(site.answer("nobody"), UNAVAILABLE);
    assert_eq!(answer(&site.broker, &Connect::v311("old").user("pump").password(SECRET)), 3);
    site.database.start_again();
    await_recovery(site);
}

/// Devices log in over TLS connections to the database, which stops and crashes in turns.
pub(super) fn restart_under_load(site: &mut Site, devices: usize, restarts: usize) {
    site.configure(&json!({
        "url": site.url(site.database.tls_port()), "tls": "verify",
        "caCert": site.database.authority().pem(), "recheckIntervalMs": 100,
    }));
    let Site { broker, database, .. } = site;
    let mut connected = Client::connect(broker, &login("pump").keep_alive(0));
    assert_eq!(connected.subscribe("level", 1), 1);
    let [accepted, unavailable] = [0, 0].map(AtomicUsize::new);
    let mut await_more = |answers: &AtomicUsize| {
        // Each device may still count one earlier answer.
        let goal = answers.load(Ordering::Relaxed) + 3 * devices;
        broker.eventually("more answers", |_| answers.load(Ordering::Relaxed) >= goal);
        assert_eq!(connected.publish("level", goal.to_string(), 1), 0);
        assert_eq!(connected.recv_and_ack().payload(), goal.to_string());
    };
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = SetOnDrop(&is_over);
        for _ in 0..devices {
            scope.spawn(|| {
                while !is_over.load(Ordering::Acquire) {
                    match answer(broker, &login("pump")) {
                        0 => accepted.fetch_add(1, Ordering::Relaxed),
                        UNAVAILABLE => unavailable.fetch_add(1, Ordering::Relaxed),
                        code => panic!("a login was answered with {code:#x}"),
                    };
                    thread::sleep(Duration::from_millis(20));
                }
            });
        }
        await_more(&accepted);
        for restart in 0..restarts {
            if restart % 2 == 0 {
                database.stop()
            } else {
                database.crash()
            }
            await_more(&unavailable);
            database.start_again();
            await_more(&accepted);
        }
    });
}
