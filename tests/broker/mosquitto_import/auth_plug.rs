//! The files of mosquitto-auth-plug.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use ring::pbkdf2::{PBKDF2_HMAC_SHA256, derive};
use sluice_harness::support::Connect;

use super::options::read;
use super::{Imported, assert_publishes};

const PLUGIN: &str = "auth_plugin /usr/lib/auth-plug.so\nauth_opt_password_file passwd\n";

/// The salt looks like base64, but the plugin does not decode it.
fn user(name: &str, password: &str) -> String {
    let mut key = [0; 24];
    derive(
        PBKDF2_HMAC_SHA256,
        9.try_into().unwrap(),
        b"c2FsdHNhbHQx",
        password.as_bytes(),
        &mut key,
    );
    format!("{name}:PBKDF2$sha256$9$c2FsdHNhbHQx${}\n", BASE64_STANDARD.encode(key))
}

#[test]
fn the_files_keep_their_meaning() {
    let settings = format!(
        "allow_anonymous true\n{PLUGIN}auth_opt_backends files\nauth_opt_acl_file acl\n\
         auth_opt_superusers adm*"
    );
    let users = [("gate", "pw"), ("gate", "second"), ("admin", "pw"), ("a/b", "pw")];
    let passwords = users.map(|(name, password)| user(name, password)).concat();
    let acl = "topic write all/%u\nuser gate\ntopic write gate/#\ntopic\tread\tnews/%c\n\
               topic readwrite both\ntopic deny gate/secret";
    let broker = Imported::start(&settings, &[("passwd", &passwords), ("acl", acl)]);
    assert!(broker.report.contains("takes readwrite for the topic"), "{}", broker.report);
    assert!(broker.log_in("gate", "second").is_none());
    assert!(broker.connect(&Connect::v5("anonymous")).is_none());
    let [mut gate, mut admin] = ["gate", "admin"].map(|name| broker.log_in(name, "pw").unwrap());
    assert_publishes(&mut gate, "gate/a gate/secret all/gate", "both all/admin news/gate-1");
    assert_eq!(["news/gate-1", "gate/a"].map(|filter| gate.subscribe(filter, 1)), [1, 0x87]);
    assert_publishes(&mut admin, "news/gate-1 other", "");
    assert_eq!(gate.recv_and_ack().topic(), "news/gate-1");
    let mut with_slash = broker.connect(&Connect::v5("c").user("a/b").password("pw")).unwrap();
    assert_publishes(&mut with_slash, "", "all/a/b");
}

#[test]
fn another_backend_could_deny_what_the_files_allow() {
    let import = read(&format!("listener 1\n{PLUGIN}auth_opt_backends http,files"));
    assert!(import.credentials.is_empty());
    assert!(import.stops[0].contains("only auth-plug's backend files"), "{:?}", import.stops);
}

#[test]
fn a_build_for_django_keeps_its_hashes() {
    let user = "ann:pbkdf2_sha256$1000$Qm3xT7aLw2Zr$t74SlpyKiaL1xrOhm5h6dIjYGIoG08k/OvbdCTJHAvQ=";
    let broker = Imported::start(&format!("{PLUGIN}auth_opt_backends files"), &[("passwd", user)]);
    assert!(broker.log_in("ann", "s3cret").is_some() && broker.log_in("ann", "pw").is_none());
}

#[test]
fn mongodb_and_pre_shared_keys_come_first_in_the_report() {
    let import = read(&format!(
        "http_dir /a\nlistener 1\n{PLUGIN}auth_opt_backends files, mongo\nlistener 2\npsk_hint h"
    ));
    let first = "Sluice does not support MongoDB or pre-shared keys";
    assert!(import.stops[0].starts_with(first), "{:?}", import.stops);
}
