//! What each option of a bridge becomes.

use std::fs;

use serde_json::{Value, json};
use tempfile::TempDir;

use super::bridges::Bridge;
use super::config::MosquittoConfig;
use crate::Import;

const PEM: &str = "-----BEGIN CERTIFICATE-----\nQQ==\n-----END CERTIFICATE-----\n";

/// `@` stands for a file with the text [`PEM`].
fn read(lines: &str) -> Import {
    let folder = TempDir::new().unwrap();
    let file = folder.path().join("file");
    fs::write(&file, PEM).unwrap();
    let text = format!("connection c\naddress h\ntopic # in\n{lines}");
    let config = MosquittoConfig::from_text(&text.replace('@', file.to_str().unwrap()));
    let mut import = Import::default();
    for bridge in Bridge::all_of(&config).unwrap() {
        bridge.add_to(&mut import);
    }
    import
}

fn settings(import: &Import) -> &Value {
    &import.bridges[0].configuration["clientConfiguration"]
}

#[test]
fn a_bridge_is_translated() {
    let import = read(
        "address a.test:8883\nclientid edge\nusername u\npassword p w\nbridge_cafile @\n\
         bridge_protocol_version mqttv50\ncleansession true\nnotifications 0\n\
         topic \"a b/#\" BOTH 1 \"\" site/ # comment\ntopic $aws/#\n\
         connection south\naddress c.test\nbridge_psk 00\ntopic #",
    );
    let topic = |pattern, direction, qos, remote| {
        json!({ "pattern": pattern, "direction": direction, "qos": qos, "localPrefix": "",
            "remotePrefix": remote })
    };
    let topics = [
        topic("#", "in", 0, ""),
        topic("a b/#", "both", 1, "site/"),
        topic("$aws/#", "out", 0, ""),
    ];
    let expected = json!({
        "host": "a.test", "port": 8883, "ssl": true, "clientId": "edge", "mqttVersion": 5,
        "singleConnection": true, "cleanSession": true, "keepWhileDisconnected": "NONE",
        "credentials": { "type": "basic", "username": "u", "password": "p w", "caCert": PEM },
        "topics": topics,
    });
    assert_eq!((import.bridges.len(), settings(&import)), (1, &expected));
    assert!(import.stops[0].contains("connection south: not imported"), "{:?}", import.stops);
}

#[test]
fn options_become_settings() {
    const KEPT: &str = "keepWhileDisconnected";
    const EXPIRING: &str = "bridge_protocol_version mqttv50\nbridge_session_expiry_interval 90";
    for (lines, name, value) in [
        ("", KEPT, json!("QOS_1_AND_2")),
        ("queue_qos0_messages true", KEPT, json!("ALL")),
        ("queue_qos0_messages true\nlocal_cleansession true", KEPT, json!("NONE")),
        ("local_cleansession false\ncleansession true", KEPT, json!("QOS_1_AND_2")),
        ("bridge_protocol_version mqttv50", "cleanSession", json!(true)),
        (EXPIRING, "cleanSession", Value::Null),
        (EXPIRING, "sessionExpirySec", json!(90)),
        ("upgrade_outgoing_qos true", "qos", json!(2)),
        ("addresses h b ::1:9\nround_robin true", "otherAddresses", json!(["b:1883", "[::1]:9"])),
        ("keepalive_interval 1", "keepAliveSec", json!(5)),
        ("try_private false", "tryPrivate", json!(false)),
        ("bridge_outgoing_retain false", "retained", json!(false)),
        ("notification_topic up", "stateTopic", json!("up")),
        ("notifications_local_only true", "stateLocalOnly", json!(true)),
        ("bridge_insecure true\nbridge_cafile @", "verifyHostName", json!(false)),
        ("bridge_alpn mqtt\nbridge_tls_use_os_certs true", "alpn", json!("mqtt")),
        ("bridge_certfile @\nbridge_keyfile @", "credentials", json!({ "type": "anonymous" })),
    ] {
        let import = read(lines);
        assert_eq!(settings(&import)[name], value, "{lines}");
        assert_eq!((import.notes.len(), import.stops.len()), (0, 0), "{lines}");
    }
}

#[test]
fn an_unsupported_line_is_reported_and_costs_only_that_line() {
    let stopping = [
        "bridge_bind_address 192.0.2.1",
        "bridge_ciphers AES128-SHA",
        "bridge_tls_use_os_certs true",
        "bridge_tls_version tlsv1.1",
        "notification_topic $SYS/up",
        "topic # out 0 site",
        "topic # sideways",
        "topic $SYS/# out",
        "topic $share/g/t both",
    ];
    let differing = [
        "addresses h other",
        "bridge_max_packet_size 9",
        "bridge_require_ocsp true",
        "start_type lazy",
    ];
    for (lines, counts) in [(&stopping[..], (1, 0)), (&differing[..], (0, 1))] {
        for line in lines {
            let import = read(&format!("bridge_cafile @\n{line}"));
            assert_eq!((import.stops.len(), import.notes.len()), counts, "{line}");
            assert_eq!(settings(&import)["topics"], settings(&read(""))["topics"], "{line}");
        }
    }
}
