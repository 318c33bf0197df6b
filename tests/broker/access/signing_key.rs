//! A backup cannot be used to sign tokens for the broker that it came from.

use jsonwebtoken::{Algorithm, DecodingKey, Validation};
use serde_json::Value;
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Broker, Client, Connect, Level, prop};

use super::with_token;
use crate::authentication::{METHOD, challenge};
use crate::backup::{back_up, restart_from, succeeds};

/// The JSON arrays of bytes in a file. Rows store keys in this form.
fn byte_arrays(file: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let arrays = file.split(|byte| *byte == b'[').filter_map(|rest| {
        let numbers = &rest[..rest.iter().position(|byte| *byte == b']')?];
        serde_json::from_slice::<Vec<u8>>(&[b"[", numbers, b"]"].concat()).ok()
    });
    arrays.filter(|bytes| bytes.len() >= 64)
}

fn salt_of_unknown_user(broker: &Broker) -> String {
    let connect = Connect::v5("c").with(prop::text(0x15, METHOD));
    let mut client = Client::open(broker, Level::V5);
    client.send(&connect.with(prop::text(0x16, "n,,n=nobody,r=nonce")).bytes());
    challenge(&mut client).split(',').find(|part| part.starts_with("s=")).unwrap().to_owned()
}

#[test]
fn neither_a_backup_nor_its_restored_copy_can_sign_tokens_for_the_original() {
    let start = operator::setup().env("SECURITY_MQTT_SCRAM_ENABLED", true);
    let [mut original, mut copy] = [(); 2].map(|()| start.clone().start());
    let (token, file) = (Operator::login(&original).token.unwrap(), copy.folder().join("backup"));
    succeeds(&back_up(&original, &file));
    restart_from(&file, &mut copy);
    let of_copy = Operator::login(&copy).token;
    with_token(&original, of_copy.as_deref()).get("/api/auth/user").refused(401);
    assert_eq!(salt_of_unknown_user(&copy), salt_of_unknown_user(&original));

    let keys = Vec::from_iter(byte_arrays(&std::fs::read(file).unwrap()));
    assert!(!keys.is_empty(), "the secret of the salts is in the backup");
    for key in keys.iter().map(|key| DecodingKey::from_secret(key).unwrap()) {
        let validation = Validation::new(Algorithm::HS512);
        assert!(jsonwebtoken::decode::<Value>(&token, &key, &validation).is_err());
    }
    original.kill_and_restart();
    with_token(&original, Some(&token)).get("/api/auth/user").ok();
}

mod embedded {
    use super::*;

    #[test]
    fn a_damaged_key_file_is_replaced() {
        let mut broker = operator::setup().start();
        let file = broker.data().join("token.key");
        for damaged in [&[0; 64][..], b"short"] {
            broker.stop();
            std::fs::write(&file, damaged).unwrap();
            broker.start_again();
            assert_ne!(std::fs::read(&file).unwrap(), damaged);
            Operator::login(&broker).get("/api/auth/user").ok();
        }
    }
}
