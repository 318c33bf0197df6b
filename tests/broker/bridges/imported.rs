//! An imported bridge does what it did in Mosquitto.

use std::fs;

use sluice_harness::certificate_authority::Authority;
use sluice_harness::support::{Client, Connect, free_port};

use super::setup::{Site, mosquitto_with};
use crate::migration::run_import;

#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn dollar_topics_cross_to_a_broker_whose_certificate_has_another_name() {
    let (authority, port) = (Authority::new(), free_port());
    let own = rcgen::generate_simple_self_signed(["heat-pump.local".to_owned()]).unwrap();
    let cert = authority.write("own.pem", &own.cert.pem()).display().to_string();
    let key = authority.write("own.key", &own.signing_key.serialize_pem());
    let mosquitto = mosquitto_with(port, &format!("certfile {cert}\nkeyfile {}", key.display()));
    let mut remote = mosquitto.connect(&Connect::v5("remote"));
    remote.subscribe("$iothub/twin/GET", 1);
    remote.retain("$iothub/twin/res/200", "twin");

    let site = Site::start();
    for (verifies, trusted, error) in [
        (true, own.cert.pem(), "another host name"),
        (false, authority.pem(), "not from a trusted CA"),
        (false, String::new(), "needs credentials.caCert"),
    ] {
        let settings = serde_json::json!({
            "ssl": true, "verifyHostName": verifies, "credentials": {"caCert": trusted},
            "topics": [{"pattern": "t"}],
        });
        let refusal = site.try_bridge(port, settings).text;
        assert!(refusal.contains(error), "{refusal}");
    }

    let mut broker = site.broker;
    broker.stop();
    let file = broker.folder().join("mosquitto.conf");
    let text = format!(
        "allow_anonymous true\nconnection pump\naddress 127.0.0.1:{port}\nbridge_cafile {cert}\n\
         bridge_insecure true\nbridge_alpn mqtt\ntopic $SYS/# out\ntopic $iothub/twin/GET out 1\n\
         topic twin/res/# in 1 $iothub/ $iothub/\n\
         connection broken\naddress 127.0.0.1:{port}\nbridge_cafile {cert}.gone\ntopic # in"
    );
    fs::write(&file, text).unwrap();
    let output = run_import(&broker, "mosquitto", &file, &[]);
    for part in ["bridges: 1\n", "connection broken: not imported", "own.pem.gone"] {
        assert!(String::from_utf8_lossy(&output.stdout).contains(part), "{output:?}");
    }
    broker.start_again();
    let mut device = Client::connect(&broker, &Connect::v311("device"));
    device.publish("$iothub/twin/GET", "request", 1);
    assert_eq!(remote.recv_and_ack().payload(), "request");
    device.subscribe("$iothub/twin/res/#", 1);
    assert_eq!(device.recv_and_ack().payload(), "twin");
}
