//! A failed handshake names its cause.

use std::io::Write;
use std::net::{Ipv4Addr, TcpStream};

use sluice_harness::support::{Broker, Connect};

use super::openssl::{Site, presenting};

#[track_caller]
fn await_cause(broker: &Broker, cause: &str) {
    broker.eventually(cause, |broker| broker.log().contains(cause));
}

#[test]
#[ignore = "needs openssl: use `tests/run`"]
fn the_log_names_what_a_client_lacks() {
    let site = Site::new();
    site.self_sign("other", "other");
    let broker = site.broker("server").start();
    for (options, cause) in [
        ("-tls1_2 -cipher ECDHE-RSA-AES128-SHA256", "no cipher suite is shared"),
        ("-tls1_2 -cipher ECDHE-ECDSA-AES128-GCM-SHA256", "fits the key of Sluice's certificate"),
        ("-tls1_1 -cipher DEFAULT:@SECLEVEL=0", "only TLS 1.1 or older"),
        ("-groups P-521", "none of the curves"),
        ("-CAfile other.crt", "does not trust the CA"),
        ("-verify_hostname other", "rejected Sluice's certificate"),
        ("-attime 4000000000", "check its clock"),
    ] {
        assert!(!site.connects(options), "{options}");
        await_cause(&broker, cause);
    }
    for (bytes, cause) in [
        (&Connect::v311("device").bytes()[..], "MQTT without TLS"),
        (b"PROXY UNKNOWN\r\n", "unexpected PROXY header"),
        (b"GET / HTTP/1.1\r\n", "does not use TLS"),
    ] {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, site.port)).unwrap();
        stream.write_all(bytes).unwrap();
        await_cause(&broker, cause);
    }
}

#[test]
#[ignore = "needs openssl: use `tests/run`"]
fn the_log_names_what_is_wrong_with_a_client_certificate() {
    let site = Site::new();
    site.openssl("genrsa -out short.key 1024");
    site.write("short_ca.key", site.read("short.key"));
    site.self_sign("short_ca", "old");
    site.write("trusted", site.read("ca.crt") + &site.read("short_ca.crt"));
    for name in ["good", "short", "revoked"] {
        site.sign(name, name, "ca", "");
    }
    site.sign("sha1", "device", "ca", "-sha1");
    site.sign("child", "device", "short_ca", "");
    site.sign_for_year("expired", 2020);
    site.self_sign("stranger", "device");
    site.ca("-revoke revoked.crt");
    site.ca("-gencrl -out crl");
    let start = site.verifying_broker("server", "trusted");
    let broker = start.env("LISTENER_SSL_PEM_CRL", site.path("crl").display()).start();
    assert!(site.connects(&presenting("good")));
    for (name, cause) in [
        ("revoked", "has been revoked"),
        ("expired", "has expired"),
        ("stranger", "is not from a trusted CA"),
        ("sha1", "is signed with SHA-1"),
        ("short", "has an RSA key of fewer than 2048 bits"),
        ("child", "depends on a CA certificate that has an RSA key of fewer"),
    ] {
        let options = format!("{} -cipher DEFAULT:@SECLEVEL=0", presenting(name));
        assert!(!site.connects(&options), "{name}");
        await_cause(&broker, &format!("the client's certificate {cause}"));
    }
    assert!(!site.connects(""));
    await_cause(&broker, "sent no certificate");
}
