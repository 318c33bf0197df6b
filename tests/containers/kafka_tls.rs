//! TLS from the image to a Kafka whose CA is only in the system's bundle, as a public CA is.

use serde_json::json;

use crate::access::{self, LOGIN};
use crate::cluster::{TIMEOUT, log_in};
use crate::commands::{attempt, run, run_until_it_succeeds};
use crate::kafka;
use crate::small_cluster::COMPOSE;

pub(crate) fn the_system_bundle_is_trusted() {
    let certificates = tempfile::tempdir().unwrap();
    let folder = certificates.path().to_str().unwrap();
    let compose = format!("CERTIFICATES={folder} {COMPOSE} -f tests/containers/kafka-tls.yml");
    run(&format!("{compose} build"));
    create_certificates(folder);
    run(&format!("{compose} up --detach --wait kafka redis balancer"));
    an_unknown_ca_is_refused(&compose);
    run(&format!("cat {folder}/ca.crt >>{folder}/bundle.crt"));
    run(&format!("{compose} up --detach --force-recreate sluice"));
    run_until_it_succeeds(&format!("{compose} exec -T sluice sluice health"), TIMEOUT);
    a_message_reaches_a_subscriber_and_an_integration(&compose);
    run(&format!("{compose} down --volumes"));
}

/// Creates a CA and Kafka's key store, and copies the bundle out of the image.
fn create_certificates(folder: &str) {
    let create = "openssl req -x509 -newkey rsa:2048 -noenc";
    run(&format!(
        "cd {folder}
        {create} -subj /CN=ca -keyout ca.key -out ca.crt
        {create} -subj /CN=kafka -keyout kafka.key -out kafka.crt -CA ca.crt -CAkey ca.key \
            -addext subjectAltName=DNS:kafka -addext basicConstraints=CA:FALSE
        cat kafka.key kafka.crt >kafka.pem
        container=$(docker create sluice)
        docker cp $container:/etc/ssl/certs/ca-certificates.crt bundle.crt
        docker rm --volumes $container
        chmod 644 kafka.pem bundle.crt"
    ));
}

/// A node that verified no certificate would pass the rest of the test.
fn an_unknown_ca_is_refused(compose: &str) {
    run(&format!("{compose} up --detach sluice"));
    let refusal = format!("{compose} logs sluice | grep 'certificate verify failed'");
    run_until_it_succeeds(&refusal, TIMEOUT);
    let (is_healthy, output) = attempt(&format!("{compose} exec -T sluice sluice health"));
    assert!(!is_healthy, "{output}");
}

fn a_message_reaches_a_subscriber_and_an_integration(compose: &str) {
    let exec = format!("{compose} exec -T kafka");
    kafka::run_tool(&exec, "TopicCommand --create --topic forwarded");
    let token = log_in("tls-password");
    access::create_credential(compose, "tls-password");
    let target = json!({ "bootstrapServers": "kafka:9094", "topic": "forwarded", "ssl": true });
    let integration = json!({
        "name": "forward",
        "type": "KAFKA",
        "enabled": true,
        "configuration": { "topicFilters": ["plant/#"], "clientConfiguration": target },
    });
    run(&format!(
        "curl --fail-with-body --silent --show-error localhost:8083/api/integration \
         --header 'Authorization: Bearer {token}' --json '{integration}'"
    ));
    run_until_it_succeeds(
        &format!("mosquitto_sub {LOGIN} -i screen -c -q 1 -t 'plant/#' -E"),
        TIMEOUT,
    );
    run(&format!("timeout 60 mosquitto_pub {LOGIN} -q 1 -t plant/temperature -m 21.5"));
    assert_eq!(
        run(&format!("timeout 60 mosquitto_sub {LOGIN} -i screen -c -q 1 -t 'plant/#' -C 1")),
        "21.5\n"
    );
    let consume = format!("{exec} kcat -C -e -b localhost -t forwarded");
    run_until_it_succeeds(&format!("{consume} | grep plant/temperature"), TIMEOUT);
}
