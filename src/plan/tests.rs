use std::assert_matches;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};

use super::command::{CommandOutput, inspect, sign_plan};
use super::*;

const NOW_S: u64 = 1_800_000_000;

fn key(seed: u8) -> PrivateKey {
    PrivateKey::parse(&STANDARD.encode([seed; 32])).unwrap()
}

fn plan() -> Plan {
    Plan {
        name: "a customer".into(),
        throughput: 500,
        sessions: Some(1000),
        expires_at_s: NOW_S + 86_400 * 30,
    }
}

#[test]
fn a_signed_plan_can_be_verified() {
    let token = sign(&plan(), &key(1)).unwrap();
    assert_eq!(token::verify(&token, &key(1).public()), Ok(plan()));
    let unlimited = Plan { sessions: None, ..plan() };
    let token = sign(&unlimited, &key(1)).unwrap();
    assert_eq!(token::verify(&token, &key(1).public()), Ok(unlimited));
}

/// A token is rejected if it was changed, extended, truncated, or signed with another key.
#[test]
fn an_invalid_signature_is_rejected() {
    let (token, public) = (sign(&plan(), &key(1)).unwrap(), key(1).public());
    assert_eq!(token::verify(&token, &key(2).public()), Err(PlanError::InvalidSignature));
    for index in 0..token.len() {
        for other in ['A', 'b', '.', '-'] {
            let mut bytes = token.clone().into_bytes();
            if bytes[index] == other as u8 {
                continue;
            }
            bytes[index] = other as u8;
            let changed = String::from_utf8(bytes).unwrap();
            assert!(token::verify(&changed, &public).is_err(), "{other} at {index}");
        }
        assert!(token::verify(&token[..index], &public).is_err(), "cut at {index}");
    }
    assert!(token::verify(&format!("{token}A"), &public).is_err());
}

/// A token's header must not be able to select another signature algorithm.
#[test]
fn only_eddsa_is_accepted() {
    let claims = br#"{"name":"x","throughput":9,"sessions":0,"exp":99999999999}"#;
    let claims = URL_SAFE_NO_PAD.encode(claims);
    for header in [
        r#"{"alg":"none"}"#,
        r#"{"alg":"HS256","typ":"JWT"}"#,
        r#"{"alg":"EdDSA","crit":["b64"]}"#,
        r#"{"typ":"JWT"}"#,
    ] {
        let signed = format!("{}.{claims}", URL_SAFE_NO_PAD.encode(header));
        for signature in [String::new(), URL_SAFE_NO_PAD.encode([0; 64])] {
            let token = format!("{signed}.{signature}");
            let error = token::verify(&token, &key(1).public()).unwrap_err();
            assert_matches!(error, PlanError::Malformed(_), "{header}: {error}");
        }
    }
}

#[test]
fn an_expired_plan_is_rejected() {
    let plan = plan();
    assert_eq!(plan.check_expiry(plan.expires_at_s - 1), Ok(()));
    let error = plan.check_expiry(plan.expires_at_s + 5).unwrap_err();
    assert_eq!(error.to_string(), "the plan \"a customer\" expired 5 s ago");
}

/// The keys are PEM files, as `openssl` writes them.
#[test]
fn the_commands_sign_and_inspect_a_plan() {
    let folder = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        let path = folder.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    };
    // RFC 8410 section 10.3.
    let private = write(
        "key.pem",
        "-----BEGIN PRIVATE KEY-----\n\
         MC4CAQAwBQYDK2VwBCIEINTuctv5E1hK1bbY8fdp+K06/nwoy/HU++CXqI9EdVhC\n\
         -----END PRIVATE KEY-----\n",
    );
    // RFC 8410 section 10.1: the matching public key.
    let public = write(
        "key.pub",
        "-----BEGIN PUBLIC KEY-----\n\
         MCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=\n\
         -----END PUBLIC KEY-----\n",
    );
    let CommandOutput { stdout: token, stderr: message } = sign_plan(&private, &plan()).unwrap();
    let public_key = "SLUICE_PLAN_PUBLIC_KEY=Gb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=";
    assert!(message.contains(public_key), "{message}");
    let token = write("plan.jwt", &format!("{token}\n"));
    let out = inspect(&token, Some(&public), NOW_S).unwrap().stdout;
    for part in ["a customer", "500 messages per second", "sessions: 1000", "in 30 days"] {
        assert!(out.contains(part), "{part} is not in {out}");
    }
    assert_matches!(
        inspect(&token, Some(&public), NOW_S + 86_400 * 31),
        Err(PlanError::Expired { .. })
    );
    let wrong = write("other.pub", &key(3).public().text());
    assert_eq!(inspect(&token, Some(&wrong), NOW_S), Err(PlanError::InvalidSignature));
}

#[test]
fn a_program_without_a_public_key_accepts_no_plan() {
    if built_in_key().is_err() {
        let error = Plan::load(Path::new("/nowhere"), NOW_S).unwrap_err();
        assert_eq!(error, PlanError::NoPublicKey);
    }
}
