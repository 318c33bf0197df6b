//! Listeners that a configuration file adds to the built-in ones.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::net::UnixStream;

use serde_json::json;
use sluice::config::{Env, load_text};
use sluice_harness::certificate_authority::Authority;
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Client, ClientStream, Connect, Level, Transport, free_port};

#[test]
fn each_listener_has_its_own_address_tls_and_authentication() {
    let [office, plant] = [(); 2].map(|()| Authority::new());
    let [open, web, office_port, plant_port] = [(); 4].map(|()| free_port());
    let listener = |kind: &str, port: u16| {
        json!({
            "type": kind, "bind_address": "127.0.0.1", "bind_port": port, "allow_anonymous": true,
        })
    };
    let encrypted = |port, authority: &Authority, client_auth: &str| {
        let [cert, key, ca] = ["server.pem", "server_key.pem", "ca.pem"].map(|f| authority.path(f));
        let pem = json!({ "cert_file": cert, "key_file": key, "ca_file": ca });
        let mut listener = listener("ssl", port);
        listener["auth_providers"] = json!("none");
        listener["config"] = json!({ "client_auth": client_auth, "credentials.pem": pem });
        listener
    };
    let config = json!({ "listener": {
        "open": listener("tcp", open),
        "web": listener("ws", web),
        "office": encrypted(office_port, &office, "off"),
        "plant-7": encrypted(plant_port, &plant, "required"),
        "local": { "type": "unix", "path": office.path("socket"), "allow_anonymous": true },
    }});
    let file = office.write("sluice.yml", &config.to_string());
    let broker = operator::setup_basic().config_file(&file).allow_log("anonymous").start();

    let mut built_in = Client::open(&broker, Level::V5);
    built_in.send(&Connect::v5("anonymous").bytes());
    built_in.expect_connect_refused(&[0x86, 0x87]);
    assert!(office.connect(plant_port, None).is_none(), "the other listener's certificate");
    let plain = |port, transport| {
        ClientStream::over(TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap(), transport)
    };
    let connect = |stream| Client::over(stream, Level::V5).handshake(&Connect::v5(""));
    let mut subscriber = connect(plain(open, Transport::Tcp));
    subscriber.subscribe("t", 1);
    for stream in [
        plain(open, Transport::Tcp),
        plain(web, Transport::Ws),
        office.connect(office_port, None).unwrap(),
        plant.connect(plant_port, Some(&plant.device("pump", 7))).unwrap(),
    ] {
        connect(stream).publish("t", "on", 1);
        assert_eq!(subscriber.recv_and_ack().payload(), "on");
    }
    let mut local = UnixStream::connect(office.path("socket")).unwrap();
    local.write_all(&Connect::v311("local").bytes()).unwrap();
    let mut connack = [0; 4];
    local.read_exact(&mut connack).unwrap();
    assert_eq!(connack, [0x20, 2, 0, 0]);
    let certificates = Operator::login(&broker).get("/api/certificates").ok().to_string();
    assert!(certificates.contains("listener.plant-7.config"), "{certificates}");
}

#[test]
fn each_mistake_causes_one_clear_error() {
    for (listeners, expected) in [
        ("plant: {bind_port: 1}", "to add a listener, set listener.plant.type"),
        ("tpc: {bind_port: 1}", "did you mean listener.tcp.bind_port?"),
        ("a: {type: tls, bind_port: 1}", "expected one of tcp, ssl, ws, wss, unix"),
        ("a: {type: tcp}", "listener.a.bind_port: this setting is required"),
        ("a: {type: tcp, bind_port: 1883}", "the ports must be different"),
        ("a: {type: tcp, bind_port: 1883, bind_address: '::'}", "the ports must be different"),
        ("a: {type: tcp, bind_port: 1, config.client_auth: required}", "unknown key"),
        ("a: {type: unix, path: s}, b: {type: unix, path: s}", "the paths must be different"),
        ("tcp: {type: ssl}", "built in"),
        ("max_connections: {type: tcp}", "built in"),
        ("'My plant': {type: tcp, bind_port: 1}", "lower-case letters"),
    ] {
        let text = format!("listener: {{{listeners}}}");
        let errors = load_text("sluice.yml".as_ref(), &text, &Env::new()).unwrap_err().0;
        assert!(errors.len() == 1 && errors[0].contains(expected), "{text}: {errors:?}");
    }
}

#[test]
fn an_added_listener_uses_only_the_variables_that_it_names() {
    let text = "listener.six: {type: tcp, bind_address: '::', ipv6_only: true, bind_port: '${P}'}";
    let env = [("P", "1883"), ("LISTENER_TCP_MAX_CONNECTIONS", "5")];
    let env = env.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let listeners = load_text("sluice.yml".as_ref(), text, &env).unwrap().config.listener.tcp;
    let added = listeners.iter().find(|listener| listener.id.name() == "six").unwrap();
    assert_eq!((added.bind.port(), added.max_connections), (1883, None));
}
