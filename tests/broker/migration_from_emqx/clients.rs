//! Listeners, rewrites and rules have the same effect on clients after an import.

use std::net::{Ipv4Addr, TcpStream};

use sluice_harness::support::{Client, ClientStream, Connect, Level, TIMEOUT, Will, free_port};

use super::{Moved, atom, connect_pump, login, retained, table, tuple, user, with_rules};

#[test]
fn topic_rules_apply_to_the_topic_before_a_rewrite() {
    let config = with_rules(r##"{allow,all,publish,["up/#"]}. {allow,all,subscribe,["down"]}."##)
        + r##"rewrite = [
          {action = publish, source_topic = "up/#", re = "^up/(.+)$", dest_topic = "from/${username}/$1"}
          {action = subscribe, source_topic = down, re = ".", dest_topic = "to/${username}"}
          {action = all, source_topic = closed, re = ".", dest_topic = "plant/open"}
        ]"##;
    let Moved { broker, .. } = &Moved::from(&config, &[]);
    let mut root = Client::connect(broker, &login("root"));
    assert_eq!(root.subscribe("from/#", 1), 1);
    let mut pump = Client::connect(broker, &login("pump").will(Will::new("up/will", "").qos(1)));
    for topic in ["from/root/a", "from/pump/a", "to/root", "closed"] {
        assert_eq!([pump.publish(topic, "", 1), pump.subscribe(topic, 1)], [0x87; 2], "{topic}");
    }
    assert_eq!(pump.subscribe("down", 1), 1);
    root.publish("to/pump", "stop", 1);
    assert_eq!(pump.recv_and_ack().payload(), "stop");
    for (old, new) in [("up/a", "from/pump/a"), ("$delayed/1/up/b", "from/pump/b")] {
        assert!(pump.publish(old, "", 1) < 0x80, "{old}");
        assert_eq!(root.recv_and_ack().topic(), new);
    }
    pump.reset();
    assert_eq!(root.recv_and_ack().topic(), "from/pump/will");
}

#[test]
fn a_denied_topic_does_not_silence_a_device_and_a_rule_gets_its_user_name() {
    let config = with_rules(r##"{deny,all,all,["locked/#"]}. {allow,all}."##)
        + r##"rule_engine.rules.relay {
          sql = "SELECT username AS who FROM \"$vendor/+\" WHERE who <> 'root'"
          actions = [{function = republish, args {topic = "seen/${who}", qos = 1, payload = x}}]
        }"##;
    let Moved { broker, .. } = &Moved::from(&config, &[]);
    let mut root = Client::connect(broker, &login("root"));
    for filter in ["seen/#", "locked/#", "$SYS/brokers/+/clients/nobody/+"] {
        assert_eq!(root.subscribe(filter, 1), 1, "{filter}");
    }
    let connect = Connect::v311("p").user("pump").password("s3cret");
    let mut pump = Client::connect(broker, &connect.will(Will::new("locked/will", "")));
    pump.publish("locked/door", "", 1);
    pump.publish("$vendor/a", "", 1);
    assert_eq!(root.recv_and_ack().topic(), "seen/pump");
    assert_eq!(pump.subscribe("$SYS/broker/uptime", 1), 0x80);
}

#[test]
fn each_listener_keeps_its_port_and_its_authentication() {
    let [guarded, open, mounted] = [(); 3].map(|()| free_port());
    let config = with_rules(r##"{allow,all,all,["lobby","own/${username}"]}."##)
        + &format!(
            r#"listeners.tcp.Plant.bind = "127.0.0.1:{guarded}"
               listeners.tcp.plant {{bind = "127.0.0.1:{open}", enable_authn = false}}
               listeners.tcp.guests {{bind = "127.0.0.1:{mounted}", mountpoint = "${{zone}}/"}}
               listeners.ssl.devices.bind = "127.0.0.1:{mounted}"
               listeners.ssl.devices.ssl_options.verify = verify_peer"#
        );
    let Moved { broker, report, .. } = &Moved::from(&config, &[]);
    connect_pump(broker).disconnect();
    let client = |port| {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Client::over(ClientStream::Tcp(stream), Level::V5)
    };
    client(guarded).handshake(&login("pump")).disconnect();
    let mut stranger = client(guarded);
    stranger.send(&Connect::v5("s").bytes());
    stranger.expect_connect_refused(&[0x87]);
    for (connect, own) in [(Connect::v5("a"), 0x87), (Connect::v5("b").user("lamp"), 1)] {
        let mut guest = client(open).handshake(&connect);
        let codes = ["lobby", "own/lamp", "plant/a"].map(|topic| guest.subscribe(topic, 1));
        assert_eq!(codes, [1, own, 0x87]);
    }
    for part in ["tcp-guests.enabled: false", "guests.mountpoint", "ssl-devices.enabled: false"] {
        assert!(report.contains(part), "{part} is missing in: {report}");
    }
}

#[test]
fn an_unusable_entry_costs_only_itself_and_a_user_keeps_thousands_of_rules() {
    let many = (0..3000).map(|number| format!("{{allow,{{user,\"pump\"}},all,[\"m/{number}\"]}}."));
    let odd =
        r##"{deny,all,all,["$share/g/#"]}. {allow,all,all,["$share/g/a","a/#" "/b","\x{e9}"]}."##;
    let config = with_rules(&format!("{odd} {}", many.collect::<Vec<_>>().join(" ")))
        .replace("name = sha256", "name = plain");
    let users = table([user("pump", "s3cret", "", "false"), user("empty", "", "", "false")]);
    let messages = table([tuple([atom("damaged")]), vec![0], retained("é", b"kept", 0)]);
    let tables = [("emqx_authn_mnesia", &users[..]), ("emqx_retainer_message", &messages[..])];
    let Moved { broker, report, .. } = &Moved::from(&config, &tables);
    for part in ["user empty: ", "cannot be decoded", "a/#/b"] {
        assert!(report.contains(part), "{part} is missing in: {report}");
    }
    let mut pump = connect_pump(broker);
    assert_eq!(["m/2999", "m/3000", "é"].map(|topic| pump.subscribe(topic, 1)), [1, 0x87, 1]);
    assert_eq!(pump.recv_and_ack().payload(), "kept");
}
