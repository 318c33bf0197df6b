//! A listener's `mountpoint` becomes its `mount_point`.

use std::net::{Ipv4Addr, TcpStream};

use serde_json::json;
use sluice_harness::http_service::HttpService;
use sluice_harness::programs::text;
use sluice_harness::scenarios::live_move::apis;
use sluice_harness::support::{Client, ClientStream, Level, Transport, free_port};

use super::{CONFIG, Moved, dry_run, login, stops};

#[test]
fn a_mounted_client_keeps_its_rules_and_its_subscriptions() {
    let port = free_port();
    let listener = format!(
        r#"listeners.tcp.own {{bind = "127.0.0.1:{port}", mountpoint = "u/${{username}}/"}}"#
    );
    let Moved { broker, .. } = &mut Moved::from(&format!("{CONFIG}{listener}"), &[]);
    broker.stop();
    let client = apis::emqx_client("pump", &[apis::emqx_subscription("u/pump/plant/in")]);
    let clients = [apis::with(client, json!({ "mountpoint": "u/pump/" }))];
    let emqx = HttpService::start(move |request| apis::emqx(request, &clients));
    let arguments = apis::emqx_arguments(emqx.port());
    let output = apis::import(broker.folder(), broker.storage_settings(), &arguments, apis::SECRET);
    assert!(output.status.success(), "{}", text(&output));
    broker.start_again();

    let mut root = Client::connect(broker, &login("root"));
    root.subscribe("u/+/plant/out", 1);
    root.publish("u/pump/plant/in", "", 1);
    let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
    let pump = Client::over(ClientStream::over(stream, Transport::Tcp), Level::V5);
    let mut pump = pump.handshake(&login("pump").persistent());
    assert_eq!(pump.recv_and_ack().topic(), "plant/in");
    assert_eq!(pump.publish("u/pump/plant/out", "", 1), 0x87);
    pump.publish("plant/out", "", 1);
    assert_eq!(root.recv_and_ack().topic(), "u/pump/plant/out");
}

#[test]
fn a_listener_stays_off_if_its_mountpoint_would_have_another_effect() {
    for (prefix, setting) in [
        ("${client_attrs.site}/", ""),
        ("${username}-a/", ""),
        ("${username}/", "mqtt.peer_cert_as_username = cn"),
        ("site/", "authorization.include_mountpoint = true"),
    ] {
        let config =
            format!("listeners.tcp.own {{bind = 1884, mountpoint = {prefix:?}}}\n{setting}");
        let report = dry_run(&config, &[]);
        assert!(report.contains("tcp-own.enabled: false"), "{report}");
        assert!(stops(&report).contains("cannot apply listeners.tcp.own.mountpoint"), "{report}");
    }
}
