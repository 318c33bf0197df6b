//! Mosquitto's rules see a listener's `mount_point`, and Sluice's do not.

use sluice_harness::support::{Connect, free_port};

use super::{Imported, assert_publishes};
use crate::migration_rights::password_line;

#[test]
fn a_user_has_the_same_topics_with_and_without_a_mount_point() {
    let port = free_port();
    let settings =
        format!("mount_point barn/\nlistener {port} 127.0.0.1\npassword_file passwd\nacl_file acl");
    let acl = "user vet\ntopic barn/cow/#\ntopic deny +/cow/gate\ntopic office";
    let passwords = password_line("vet", "pw");
    let broker = Imported::start(&settings, &[("passwd", &passwords), ("acl", acl)]);
    let mut inside = broker.log_in("vet", "pw").unwrap();
    let connect = Connect::v5("outside").user("vet").password("pw");
    let mut outside = Imported::connect_to(port, &connect).unwrap();
    assert_publishes(&mut inside, "cow/1", "cow/gate office barn/cow/1");
    assert_publishes(&mut outside, "barn/cow/1 office", "barn/cow/gate cow/1");

    assert_eq!([inside.subscribe("+/feed", 1), outside.subscribe("+/+/milk", 1)], [1, 1]);
    inside.publish("cow/milk", "", 1);
    assert_eq!(outside.recv_and_ack().topic(), "barn/cow/milk");
    outside.publish("barn/cow/feed", "", 1);
    assert_eq!(inside.recv_and_ack().topic(), "cow/feed");
}
