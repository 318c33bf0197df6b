//! Tests queues while Redis is unavailable, hangs, refuses writes, evicts keys or has lost its
//! scripts. Also tests fencing, ACLs, TLS, unusual client IDs and large reads.
//!
//! The key pattern `*}l` finds a queue's list, whose key is `<prefix>{<hash tag>}l`.

use std::sync::Arc;
use std::time::Duration;

use sluice_storage::{Appended, Epoch, QueueKey, StorageError, Window};
use sluice_storage_cluster::{Redis, RedisAddress, RedisKind, RedisSettings, RedisTls};
use sluice_storage_testing::contract::{AppendOutcomes, FIRST};
use tokio::task::JoinSet;

use crate::redis_helpers::{TIMEOUT, all, copy, device_queue, id_range, retry, texts, wait_until};
use crate::redis_server::{DOCUMENTED_RIGHTS, RedisServer};

fn with_short_timeout(server: &RedisServer) -> RedisSettings {
    RedisSettings { read_timeout: Duration::from_millis(700), ..server.settings() }
}

async fn fill(redis: &Redis, queue: &QueueKey, count: u64) {
    let queues = redis.queues();
    queues.open(queue, FIRST).await.unwrap();
    for offset in 0..count {
        queues.append(vec![copy(queue, offset, &offset.to_string())]).await.unwrap();
    }
}

/// STO-7: reads, opens and appends fail within the timeout. Calls that store acknowledgements,
/// record PUBRECs, reserve packet IDs or remove a queue are executed when Redis is available again.
/// The health check reports the outage.
#[tokio::test]
async fn calls_during_an_outage_are_executed_afterwards() {
    let mut server = RedisServer::start();
    let redis = Redis::connect(with_short_timeout(&server)).await.unwrap();
    let (queue, removed) = (device_queue("c"), device_queue("gone"));
    fill(&redis, &queue, 6).await;
    fill(&redis, &removed, 1).await;
    assert_eq!(redis.problem(), None);
    server.kill();
    let (queues, outcomes) = (redis.queues(), Arc::new(AppendOutcomes::default()));
    queues.ack(&queue, FIRST, &[1], 3);
    queues.mark_received(&queue, FIRST, &[2], Arc::clone(&outcomes) as _, 1);
    queues.reserve_ids(&queue, FIRST, id_range(1, 7, 10), Arc::clone(&outcomes) as _, 2);
    queues.ack(&queue, FIRST, &[3], 4);
    queues.remove(&removed, FIRST);
    let read = queues.read(&queue, FIRST, 0, 9, 99).await;
    assert!(matches!(read, Err(StorageError::Unavailable(_))), "{read:?}");
    let opened = queues.open(&queue, FIRST).await;
    assert!(matches!(opened, Err(StorageError::Unavailable(_))));
    assert!(queues.append(vec![copy(&queue, 6, "6")]).await.is_err());
    assert!(
        redis.quota_bucket().draw(1).await.is_ok(),
        "without a rate limit, there are always tokens"
    );
    wait_until("a failing health check", async || redis.problem().is_some()).await;
    assert!(outcomes.all().is_empty());
    server.run();
    outcomes.stored(1).await;
    outcomes.stored(2).await;
    retry("an append", async || queues.append(vec![copy(&queue, 6, "6")]).await).await;
    let received = |entry: &(u64, String, bool)| (entry.0, entry.2);
    let found: Vec<(u64, bool)> = all(&*queues, &queue).await.iter().map(received).collect();
    assert_eq!(found, [(2, true), (4, false), (5, false), (6, false), (7, false)]);
    assert_eq!(queues.open(&queue, FIRST).await.unwrap().id_ranges, [id_range(1, 7, 10)]);
    wait_until("the removal", async || {
        matches!(queues.read(&removed, FIRST, 0, 9, 99).await, Err(StorageError::Fenced))
    })
    .await;
    wait_until("a passing health check", async || redis.problem().is_none()).await;
}

/// STO-7: a Redis that hangs counts as unavailable. A call that it executes late,
/// and that the node has repeated meanwhile, takes effect once.
#[tokio::test]
async fn a_hanging_redis_executes_delayed_calls_once() {
    let server = RedisServer::start();
    let redis = Redis::connect(with_short_timeout(&server)).await.unwrap();
    let queue = device_queue("c");
    fill(&redis, &queue, 3).await;
    let queues = redis.queues();
    server.signal("STOP");
    assert!(queues.read(&queue, FIRST, 0, 9, 99).await.is_err());
    let late = vec![copy(&queue, 3, "3"), copy(&queue, 4, "4")];
    assert!(queues.append(late.clone()).await.is_err());
    queues.ack(&queue, FIRST, &[1], 2);
    wait_until("a failing health check", async || redis.problem().is_some()).await;
    server.signal("CONT");
    let appended = retry("an append", async || queues.append(late.clone()).await).await;
    assert_eq!(appended.len(), 2);
    wait_until("an acknowledgement", async || {
        texts(&*queues, &queue).await == ["1", "2", "3", "4"]
    })
    .await;
    wait_until("a passing health check", async || redis.problem().is_none()).await;
}

/// STO-7: Redis refuses writes because it lacks memory or replicas. An append must fail, so that
/// the caller repeats it. Other writes are executed when Redis accepts them again.
#[tokio::test]
async fn refused_writes_are_not_lost() {
    for (setting, code) in [("maxmemory", "OOM"), ("min-replicas-to-write", "NOREPLICAS")] {
        let server = RedisServer::start();
        let redis = Redis::connect(server.settings()).await.unwrap();
        let (queue, queues) = (device_queue("c"), redis.queues());
        fill(&redis, &queue, 2).await;
        assert_eq!(server.command(&["CONFIG", "SET", setting, "1"]), "OK");
        let appended = queues.append(vec![copy(&queue, 2, "2")]).await;
        assert!(matches!(appended, Err(StorageError::Unavailable(_))), "{code}: {appended:?}");

        server.command(&["CONFIG", "RESETSTAT"]);
        queues.ack(&queue, FIRST, &[2], 3);
        let is_refused = async || server.command(&["INFO", "errorstats"]).contains(code);
        wait_until("a refused acknowledgement", is_refused).await;

        assert_eq!(server.command(&["CONFIG", "SET", setting, "0"]), "OK");
        queues.append(vec![copy(&queue, 2, "2")]).await.unwrap();
        wait_until("the acknowledgement", async || texts(&*queues, &queue).await == ["0", "2"])
            .await;
    }
}

/// STO-7: the ACL allows the Redis user to call scripts, but denies a command in them.
#[tokio::test]
async fn writes_that_an_acl_denies_in_a_script_are_not_lost() {
    for denied in ["-get", "-rpush"] {
        let server = RedisServer::start();
        let redis = Redis::connect(server.settings()).await.unwrap();
        let (queue, queues) = (device_queue("c"), redis.queues());
        fill(&redis, &queue, 2).await;
        assert_eq!(server.command(&["ACL", "SETUSER", "default", denied]), "OK");
        let appended = queues.append(vec![copy(&queue, 2, "2")]).await;
        assert!(matches!(appended, Err(StorageError::Unavailable(_))), "{denied}: {appended:?}");

        assert_eq!(server.command(&["ACL", "SETUSER", "default", "+@all"]), "OK");
        queues.append(vec![copy(&queue, 2, "2")]).await.unwrap();
        assert_eq!(texts(&*queues, &queue).await, ["0", "1", "2"]);
    }
}

/// STO-7: the ACL allows the first write of a script, but denies a later command. Needs Redis 7.
#[tokio::test]
async fn an_acl_that_denies_only_some_writes_damages_no_queue() {
    // With a limit of 2, the append also trims the queue.
    for (denied, queue_limit) in [("-set", 3), ("-set", 2), ("-ltrim", 2), ("-lrange", 2)] {
        let server = RedisServer::start();
        let settings = RedisSettings { queue_limit, ..with_short_timeout(&server) };
        let redis = Redis::connect(settings).await.unwrap();
        let (queue, queues) = (device_queue("c"), redis.queues());
        fill(&redis, &queue, 2).await;
        assert_eq!(server.command(&["ACL", "SETUSER", "default", denied]), "OK");
        let appended = queues.append(vec![copy(&queue, 2, "2")]).await;
        assert!(matches!(appended, Err(StorageError::Unavailable(_))), "{denied}: {appended:?}");

        assert_eq!(server.command(&["ACL", "SETUSER", "default", "+@all"]), "OK");
        assert_eq!(texts(&*queues, &queue).await, ["0", "1"]);
        queues.append(vec![copy(&queue, 2, "2")]).await.unwrap();
        assert_eq!(texts(&*queues, &queue).await.last().unwrap(), "2");
    }
}

/// STO-7: the ACL allows the script to remove entries from the queue's list, but not to update the
/// string that holds the queue's state. Needs Redis 7.
#[tokio::test]
async fn an_acknowledgement_waits_until_the_acl_allows_all_its_writes() {
    let server = RedisServer::start();
    let redis = Redis::connect(server.settings()).await.unwrap();
    let (queue, queues) = (device_queue("c"), redis.queues());
    fill(&redis, &queue, 3).await;
    assert_eq!(server.command(&["ACL", "SETUSER", "default", "-set"]), "OK");
    server.command(&["CONFIG", "RESETSTAT"]);
    queues.ack(&queue, FIRST, &[1], 2);
    let is_refused = async || server.command(&["INFO", "errorstats"]).contains("errorstat_");
    wait_until("a refused acknowledgement", is_refused).await;
    let length = "return redis.call('LLEN', redis.call('KEYS', '*}l')[1])";
    assert_eq!(server.command(&["EVAL", length, "0"]), "3");

    assert_eq!(server.command(&["ACL", "SETUSER", "default", "+@all"]), "OK");
    wait_until("the acknowledgement", async || texts(&*queues, &queue).await == ["1", "2"]).await;
}

/// Redis does not undo the writes of a failed script. So each retry of a failed append script would
/// add the message again. `append` therefore returns `Appended::NoQueue` instead of an error.
#[tokio::test]
async fn a_script_that_fails_after_a_write_is_not_repeated() {
    let server = RedisServer::start();
    let settings = RedisSettings { queue_limit: 2, ..server.settings() };
    let redis = Redis::connect(settings).await.unwrap();
    let (queue, queues) = (device_queue("c"), redis.queues());
    fill(&redis, &queue, 2).await;
    queues.ack(&queue, FIRST, &[1], 3);
    wait_until("the acknowledgement", async || texts(&*queues, &queue).await == ["1"]).await;
    queues.append(vec![copy(&queue, 2, "2")]).await.unwrap();
    // The next append moves the sent entry from the list to a hash (the key that ends in `p`). A
    // string under that key makes the script fail.
    let damage = "return redis.call('SET', redis.call('KEYS', '*}l')[1]:sub(1, -2) .. 'p', '')";
    assert_eq!(server.command(&["EVAL", damage, "0"]), "OK");
    queues.append(vec![copy(&queue, 3, "3")]).await.unwrap();
    let length = "return redis.call('LLEN', redis.call('KEYS', '*}l')[1])";
    assert_eq!(server.command(&["EVAL", length, "0"]), "3");
}

/// Redis evicts the list of a full queue, but not the string that holds the queue's state. The
/// queue must keep new messages. If the queue limit was lowered meanwhile, the script must not
/// search forever for entries to drop.
#[tokio::test]
async fn a_full_queue_recovers_from_the_eviction_of_its_list() {
    for queue_limit in [3, 1] {
        let server = RedisServer::start();
        let queue = device_queue("c");
        fill(&Redis::connect(server.settings()).await.unwrap(), &queue, 3).await;
        let evict = "return redis.call('DEL', redis.call('KEYS', '*}l')[1])";
        server.command(&["EVAL", evict, "0"]);
        let settings = RedisSettings { queue_limit, ..server.settings() };
        let redis = Redis::connect(settings).await.unwrap();
        let queues = redis.queues();
        queues.append(vec![copy(&queue, 3, "3")]).await.unwrap();
        assert_eq!(all(&*queues, &queue).await, [(4, "3".to_owned(), false)]);
    }
}

/// INV-5: a node can crash after it has stored a PUBREC, but before it reports its send position
/// (`sent_below`). The entry must stay, but later entries that are dropped must free their slots in
/// the Redis list.
#[tokio::test]
async fn a_pubrec_above_the_send_position_does_not_make_the_list_grow() {
    let server = RedisServer::start();
    let settings = RedisSettings { queue_limit: 3, ..server.settings() };
    let redis = Redis::connect(settings).await.unwrap();
    let (queue, queues) = (device_queue("c"), redis.queues());
    fill(&redis, &queue, 3).await;
    let outcomes = Arc::new(AppendOutcomes::default());
    queues.mark_received(&queue, FIRST, &[1], Arc::clone(&outcomes) as _, 1);
    outcomes.stored(1).await;
    for offset in 3..50 {
        queues.append(vec![copy(&queue, offset, &offset.to_string())]).await.unwrap();
    }
    let length = "return redis.call('LLEN', redis.call('KEYS', '*}l')[1])";
    assert_eq!(server.command(&["EVAL", length, "0"]), "3");
    assert_eq!(texts(&*queues, &queue).await, ["0", "47", "48", "49"]);
    assert!(all(&*queues, &queue).await[0].2, "the first entry keeps its PUBREC");
    assert_eq!(
        queues.open(&queue, FIRST).await.unwrap().sent_below,
        48,
        "the others are not resends"
    );
}

/// Redis evicts the list of a queue while its messages are in flight. A PUBREC or an
/// acknowledgement for one of them must succeed, and must not affect a newer message.
#[tokio::test]
async fn an_evicted_entry_can_be_acknowledged() {
    let cases: [(bool, &[u64]); 4] = [(true, &[1]), (true, &[2]), (false, &[1]), (false, &[1, 3])];
    for ((is_pubrec, seqs), appends_first) in
        cases.into_iter().flat_map(|c| [(c, true), (c, false)])
    {
        let server = RedisServer::start();
        let redis = Redis::connect(server.settings()).await.unwrap();
        let (queue, queues) = (device_queue("c"), redis.queues());
        fill(&redis, &queue, 3).await;
        let evict = "return redis.call('DEL', redis.call('KEYS', '*}l')[1])";
        assert_eq!(server.command(&["EVAL", evict, "0"]), "1");
        if appends_first {
            queues.append(vec![copy(&queue, 3, "3")]).await.unwrap();
        }
        if is_pubrec {
            let outcomes = Arc::new(AppendOutcomes::default());
            queues.mark_received(&queue, FIRST, seqs, Arc::clone(&outcomes) as _, 1);
            outcomes.stored(1).await;
        } else {
            queues.remove_entries(&queue, FIRST, seqs).await.unwrap();
        }
        if !appends_first {
            queues.append(vec![copy(&queue, 3, "3")]).await.unwrap();
        }
        let left = all(&*queues, &queue).await;
        assert_eq!(left, [(4, "3".to_owned(), false)], "{is_pubrec} {seqs:?} {appends_first}");
    }
}

/// INV-2, DEV-5: the send position survives the crash of a node. Entries with a PUBREC therefore do
/// not push out undelivered ones when the next node replays the log.
#[tokio::test]
async fn pubrecs_from_before_a_crash_do_not_count_towards_the_limit() {
    let server = RedisServer::start();
    let connect = || Redis::connect(RedisSettings { queue_limit: 3, ..server.settings() });
    let crashed = connect().await.unwrap();
    let (queue, queues) = (device_queue("c"), crashed.queues());
    queues.open(&queue, FIRST).await.unwrap();
    let outcomes = Arc::new(AppendOutcomes::default());
    for seq in 1..=5 {
        queues.append(vec![copy(&queue, seq, &seq.to_string())]).await.unwrap();
        queues.mark_sent(&queue, FIRST, seq + 1);
        queues.mark_received(&queue, FIRST, &[seq], Arc::clone(&outcomes) as _, seq);
        outcomes.stored(seq).await;
        // This read waits for `mark_sent`.
        all(&*queues, &queue).await;
    }

    let successor = connect().await.unwrap();
    let queues = successor.queues();
    for offset in 1..=8 {
        queues.append(vec![copy(&queue, offset, &offset.to_string())]).await.unwrap();
    }
    assert_eq!(texts(&*queues, &queue).await, ["1", "2", "3", "4", "5", "6", "7", "8"]);
}

/// Redis evicts the list of a queue (key suffix `l`) or its hash of spilled entries (`p`), but not
/// the string that holds the queue's state. Spilled entries are unacknowledged messages that were
/// moved out of the list.
#[tokio::test]
async fn a_summary_omits_evicted_entries() {
    for (has_spilled, suffix, left) in [(false, "l", 0), (true, "l", 1), (true, "p", 2)] {
        let server = RedisServer::start();
        let settings = RedisSettings { queue_limit: 2, ..server.settings() };
        let redis = Redis::connect(settings).await.unwrap();
        let (queue, queues) = (device_queue("c"), redis.queues());
        fill(&redis, &queue, 2).await;
        if has_spilled {
            queues.ack(&queue, FIRST, &[1], 3);
            wait_until("the acknowledgement", async || texts(&*queues, &queue).await == ["1"])
                .await;
            queues.append(vec![copy(&queue, 2, "2")]).await.unwrap();
            // This append spills the entry that was sent.
            queues.append(vec![copy(&queue, 3, "3")]).await.unwrap();
        }
        let evict = "return redis.call('DEL', redis.call('KEYS', '*}' .. ARGV[1])[1])";
        assert_eq!(server.command(&["EVAL", evict, "0", suffix]), "1");
        let summary = queues.summary(&queue, FIRST).await.unwrap();
        assert_eq!((summary.messages, summary.oldest_ms.is_some()), (left, left > 0), "{suffix}");
    }
}

#[tokio::test]
async fn missing_scripts_are_loaded_again() {
    let server = RedisServer::start();
    let redis = Redis::connect(server.settings()).await.unwrap();
    let queue = device_queue("c");
    fill(&redis, &queue, 1).await;
    server.command(&["SCRIPT", "FLUSH"]);
    let queues = redis.queues();
    let appended = queues.append(vec![copy(&queue, 1, "1")]).await.unwrap();
    assert_eq!(appended, [Appended::Added { first_seq: 2, skipped: 0 }]);
    server.command(&["SCRIPT", "FLUSH"]);
    assert_eq!(texts(&*queues, &queue).await, ["0", "1"]);
}

/// STO-7: Redis has lost its scripts, and refuses to load them. The node retries the
/// acknowledgement until Redis accepts the scripts.
#[tokio::test]
async fn an_acknowledgement_waits_until_the_scripts_can_be_loaded() {
    let server = RedisServer::start();
    let redis = Redis::connect(server.settings()).await.unwrap();
    let (queue, queues) = (device_queue("c"), redis.queues());
    fill(&redis, &queue, 3).await;
    // This opens the connection for acknowledgements.
    queues.ack(&queue, FIRST, &[1], 2);
    wait_until("the first acknowledgement", async || texts(&*queues, &queue).await == ["1", "2"])
        .await;
    server.command(&["SCRIPT", "FLUSH"]);
    server.command(&["ACL", "SETUSER", "default", "-script"]);
    queues.ack(&queue, FIRST, &[2], 3);
    wait_until("a refused script", async || {
        let errors = server.command(&["INFO", "errorstats"]);
        errors.contains("NOSCRIPT") && errors.contains("NOPERM")
    })
    .await;
    server.command(&["ACL", "SETUSER", "default", "+script"]);
    wait_until("the second acknowledgement", async || texts(&*queues, &queue).await == ["2"]).await;
}

#[tokio::test]
async fn a_removal_returns_only_after_redis_has_executed_it() {
    let server = RedisServer::start();
    let settings = RedisSettings { read_timeout: Duration::from_secs(60), ..server.settings() };
    let redis = Redis::connect(settings).await.unwrap();
    let (queue, queues) = (device_queue("c"), redis.queues());
    fill(&redis, &queue, 3).await;
    // This opens the connection for removals.
    queues.remove_entries(&queue, FIRST, &[1]).await.unwrap();
    server.command(&["SCRIPT", "FLUSH"]);
    server.command(&["ACL", "SETUSER", "default", "-script"]);
    let mut removal = queues.remove_entries(&queue, FIRST, &[2]);
    let is_refused = async || server.command(&["INFO", "errorstats"]).contains("NOPERM");
    tokio::select! {
        biased;
        result = &mut removal => panic!("the removal has returned too early: {result:?}"),
        () = wait_until("a refused script", is_refused) => {}
    }
    server.command(&["ACL", "SETUSER", "default", "+script"]);
    removal.await.unwrap();
    assert_eq!(texts(&*queues, &queue).await, ["2"]);
}

/// STO-6, TOP-11: each client ID has its own queue, and leaves no key in Redis after its
/// session has ended.
#[tokio::test]
async fn unusual_client_ids_have_their_own_queues() {
    let server = RedisServer::start();
    let settings = RedisSettings { queue_limit: 2, ..server.settings() };
    let redis = Redis::connect(settings).await.unwrap();
    let long = "x".repeat(65_535);
    let longer = format!("{}y", &long[1..]);
    let ids = ["a", "A", "a{b}", "{a}", "{", "}", "a b", "a:b", "é", " ", &long, &longer];
    let mut keys: Vec<QueueKey> = ids.iter().map(|id| device_queue(id)).collect();
    keys.push(QueueKey::DeviceGroup("a".into()));
    let queues = redis.queues();
    for (offset, queue) in (0_u64..).zip(&keys) {
        queues.open(queue, FIRST).await.unwrap();
        // Exceed the limit of the queue, and acknowledge out of order.
        for step in 0..4 {
            let number = offset * 4 + step;
            queues.append(vec![copy(queue, number, &number.to_string())]).await.unwrap();
        }
        queues.ack(queue, FIRST, &[4], 1);
    }
    for (offset, queue) in (0_u64..).zip(&keys) {
        assert_eq!(texts(&*queues, queue).await, [(offset * 4 + 2).to_string()]);
    }
    assert_ne!(server.command(&["DBSIZE"]), "0");
    keys.iter().for_each(|queue| queues.remove(queue, FIRST));
    redis.stop(Duration::from_secs(15)).await.unwrap();
    assert_eq!(server.command(&["DBSIZE"]), "0");
}

/// Delayed calls of a queue's earlier owner have no effect (docs/decisions/019).
#[tokio::test]
async fn an_earlier_owner_is_fenced() {
    let server = RedisServer::start();
    let earlier = Redis::connect(server.settings()).await.unwrap();
    let later = Redis::connect(server.settings()).await.unwrap();
    let (queue, outcomes) = (device_queue("c"), Arc::new(AppendOutcomes::default()));
    let (earlier_epoch, later_epoch) = (Epoch::new(700), Epoch::new(70_000_000_000));
    earlier.queues().open_with_epoch(&queue, FIRST, earlier_epoch).await.unwrap();
    let stale = earlier.queues();
    stale.append((0..3).map(|n| copy(&queue, n, &n.to_string())).collect()).await.unwrap();
    later.queues().open_with_epoch(&queue, FIRST, later_epoch).await.unwrap();
    let opened = earlier.queues().open_with_epoch(&queue, FIRST, earlier_epoch).await;
    assert!(matches!(opened, Err(StorageError::Fenced)), "a delayed open is fenced");
    stale.reserve_ids(&queue, FIRST, id_range(1, 9, 9), Arc::clone(&outcomes) as _, 1);
    stale.mark_received(&queue, FIRST, &[1], Arc::clone(&outcomes) as _, 2);
    stale.ack(&queue, FIRST, &[2], 3);
    outcomes.stored(1).await;
    outcomes.stored(2).await;
    let read = stale.read(&queue, FIRST, 0, 9, 99).await;
    assert!(matches!(read, Err(StorageError::Fenced)), "the earlier owner is fenced");
    let queues = later.queues();
    let found = all(&*queues, &queue).await;
    let entry = |n: u64| (n + 1, n.to_string(), false);
    assert_eq!(found, [entry(0), entry(1), entry(2)]);
    assert!(queues.open(&queue, FIRST).await.unwrap().id_ranges.is_empty());
}

/// The node only writes to masters.
#[tokio::test]
async fn a_replica_is_rejected() {
    let master = RedisServer::start();
    let replica = RedisServer::replica_of(&master);
    let refused = Redis::connect(replica.settings()).await.map(|_| ()).unwrap_err();
    assert!(refused.to_string().contains("not a master"), "{refused}");
}

#[tokio::test]
async fn an_acl_user_needs_only_the_documented_rights() {
    let server = RedisServer::start();
    server.apply(&format!("ACL SETUSER broker on >secret ~sluice:* {DOCUMENTED_RIGHTS}"));
    server.command(&["ACL", "SETUSER", "default", "off"]);
    let prefix = "sluice:".into();
    let settings = RedisSettings { prefix, ..server.settings() };
    assert!(Redis::connect(settings.clone()).await.is_err(), "the default user is disabled");
    let settings = RedisSettings {
        username: Some("broker".into()),
        password: Some(sluice_storage_cluster::RedisPassword::new("secret")),
        quota_windows: vec![Window { capacity: 10, period: Duration::from_secs(1) }],
        ..settings
    };
    let redis = Redis::connect(settings).await.unwrap();
    let queue = device_queue("c");
    fill(&redis, &queue, 2).await;
    assert_eq!(texts(&*redis.queues(), &queue).await, ["0", "1"]);
    assert_eq!(redis.quota_bucket().draw(3).await.unwrap(), 3);
}

#[tokio::test]
async fn tls_verifies_both_certificates() {
    let (server, folder) = RedisServer::with_tls();
    let kind =
        RedisKind::Standalone(RedisAddress { host: "localhost".into(), port: server.port() });
    let client = Some((folder.join("me.pem"), folder.join("me.key")));
    let tls = RedisTls { ca: Some(folder.join("ca.pem")), client };
    let settings = RedisSettings { kind, tls: Some(tls.clone()), ..RedisSettings::default() };
    let redis = Redis::connect(settings.clone()).await.unwrap();
    let queue = crate::redis_helpers::device_queue("c");
    fill(&redis, &queue, 2).await;
    assert_eq!(texts(&*redis.queues(), &queue).await, ["0", "1"]);
    let without_certificate = RedisTls { client: None, ..tls.clone() };
    let refused = RedisSettings { tls: Some(without_certificate), ..settings.clone() };
    assert!(Redis::connect(refused).await.is_err(), "a client without a certificate");
    let untrusted = RedisTls { ca: Some(folder.join("me.pem")), ..tls };
    let refused = RedisSettings { tls: Some(untrusted), ..settings };
    assert!(Redis::connect(refused).await.is_err(), "a server with an untrusted certificate");
    std::fs::remove_dir_all(folder).unwrap();
}

/// Starts 100 concurrent reads of a 2 MiB message, and returns Redis's command statistics. Redis
/// closes a connection whose replies exceed `buffer_limit`. This affects the node like a timeout,
/// but does not depend on the speed of the machine.
async fn read_large_pages(buffer_limit: &str) -> String {
    let server = RedisServer::start();
    let settings = RedisSettings { read_timeout: TIMEOUT, ..server.settings() };
    let redis = Redis::connect(settings).await.unwrap();
    let (queue, queues) = (device_queue("c"), redis.queues());
    queues.open(&queue, FIRST).await.unwrap();
    queues.append(vec![copy(&queue, 0, &"m".repeat(2 << 20))]).await.unwrap();
    let limit = format!("normal {buffer_limit} 0 0");
    assert_eq!(server.command(&["CONFIG", "SET", "client-output-buffer-limit", &limit]), "OK");
    server.command(&["CONFIG", "RESETSTAT"]);
    let mut reads = JoinSet::new();
    for _ in 0..100 {
        let (queue, queues) = (queue.clone(), Arc::clone(&queues));
        reads.spawn(
            async move { queues.read(&queue, FIRST, 0, 9, 99).await.unwrap().messages.len() },
        );
    }
    assert_eq!(reads.join_all().await, [1; 100]);
    server.command(&["INFO", "commandstats"])
}

/// One large message for many subscribers must not make Redis unavailable.
#[tokio::test]
async fn large_reads_are_spread_over_pipelines() {
    let stats = read_large_pages("32mb").await;
    assert!(stats.contains("cmdstat_evalsha:calls=100,"), "reads were repeated: {stats}");
}

#[tokio::test]
async fn a_failed_pipeline_is_repeated_with_fewer_reads() {
    read_large_pages("12mb").await;
}
