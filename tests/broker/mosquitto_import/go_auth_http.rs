//! The HTTP backend of mosquitto-go-auth.

use sluice_harness::http_service::{HttpRequest, HttpService};
use sluice_harness::support::{Connect, free_port};

use super::{Imported, assert_publishes};

fn plugin(service: &HttpService, options: &str) -> String {
    format!(
        "auth_plugin /mosquitto/go-auth.so\nauth_opt_backends http\nauth_opt_http_host 127.0.0.1\n\
         auth_opt_http_port {}\nauth_opt_http_getuser_uri /user\nauth_opt_http_aclcheck_uri /acl\n\
         auth_opt_http_superuser_uri /super\nauth_opt_http_timeout 60\n{options}\n",
        service.port()
    )
}

/// A topic names the values of `acc` for which it is allowed.
fn allows(request: &HttpRequest) -> bool {
    let body = request.body.replace("\":", "=").replace('"', "");
    match request.line.split(' ').nth(1).unwrap() {
        "/user" => body.contains("password=pw"),
        "/super" => body.contains("username=root"),
        _ => {
            let (acc, topic) = body.split_once("topic=").unwrap();
            topic.contains(acc.split_once("acc=").unwrap().1.chars().next().unwrap())
        }
    }
}

#[test]
fn the_service_keeps_its_requests_and_its_response_mode() {
    let json = [
        r#"{"clientid":"fan-1","password":"pw","username":"fan"}"#,
        r#"{"acc":2,"clientid":"fan-1","topic":"a/2","username":"fan"}"#,
        r#"{"username":"fan"}"#,
    ];
    let form = [
        "clientid=fan-1&password=pw&username=fan",
        "acc=2&clientid=fan-1&topic=a%2F2&username=fan",
        "username=fan",
    ];
    let as_form = "auth_opt_http_response_mode text\nauth_opt_http_params_mode form";
    let with_get = "auth_opt_http_response_mode json\nauth_opt_http_method GET";
    for (options, method, bodies, yes, no) in [
        ("", "POST", json, (201, ""), (403, "ok")),
        (as_form, "POST", form, (200, "ok"), (200, "no")),
        (with_get, "GET", json, (200, r#"{"Ok":true}"#), (200, r#"{"ok":false,"error":"no"}"#)),
    ] {
        let service = HttpService::start(move |request| {
            let (status, body) = if allows(request) { yes } else { no };
            (status, body.into())
        });
        let broker = Imported::start(&plugin(&service, options), &[]);
        assert!(!broker.report.contains("http: not imported"), "{}", broker.report);
        let mut fan = broker.log_in("fan", "pw").expect(options);
        assert_publishes(&mut fan, "a/2", "14");
        let requests = service.requests();
        assert_eq!([0, 1, 3].map(|index| requests[index].body.as_str()), bodies);
        assert!(requests.iter().all(|request| request.line.starts_with(method)));
        assert_eq!(["1", "4", "14"].map(|filter| fan.subscribe(filter, 1)), [0x87, 0x87, 1]);
        assert_eq!(["1/#", "+/4"].map(|filter| fan.subscribe(filter, 1)), [0x87, 1]);
        assert_publishes(&mut broker.log_in("root", "pw").unwrap(), "14 a/4 1/4", "");
        assert_eq!([(); 2].map(|()| fan.recv_and_ack().topic()), ["14", "1/4"]);
        assert!(broker.log_in("fan", "wrong").is_none());
        assert!(broker.connect(&Connect::v5("anonymous")).is_none());
    }
}

#[test]
fn other_listeners_do_not_ask_the_service() {
    let service = HttpService::start(|it| (if allows(it) { 200 } else { 403 }, String::new()));
    let open = free_port();
    let settings = format!(
        "per_listener_settings true\n{}listener {open} 127.0.0.1\nallow_anonymous true",
        plugin(&service, "auth_opt_disable_superuser true")
    );
    let broker = Imported::start(&settings, &[]);
    assert_publishes(&mut Imported::connect_to(open, &Connect::v5("local")).unwrap(), "a", "");
    assert!(service.requests().is_empty());
    assert_publishes(&mut broker.log_in("root", "pw").unwrap(), "2", "a");
}
