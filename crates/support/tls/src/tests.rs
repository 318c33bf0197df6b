//! What is accepted beyond the rules of the public web, and what is still refused. The black-box
//! tests use the files of the real OpenSSL.

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, CustomExtension, DnType,
    ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, KeyPair, NameConstraints, SanType, SigningKey,
    date_time_ymd,
};
use rustls::pki_types::{CertificateDer, UnixTime};

use super::*;
use crate::der::{encode, tag};

type Holder = CertifiedIssuer<'static, KeyPair>;
type Der = CertificateDer<'static>;

fn issue(name: &str, by: Option<&Holder>, change: impl FnOnce(&mut CertificateParams)) -> Holder {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    change(&mut params);
    let key = KeyPair::generate().unwrap();
    match by {
        Some(issuer) => Holder::signed_by(params, key, issuer).unwrap(),
        None => Holder::self_signed(params, key).unwrap(),
    }
}

fn as_ca(params: &mut CertificateParams) {
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
}

fn expired(params: &mut CertificateParams) {
    params.not_after = date_time_ymd(2021, 1, 1);
}

fn version_1(holder: &Holder, signer: &Holder) -> Der {
    let certificate = Certificate::parse(holder.der()).unwrap();
    let body = encode(tag::SEQUENCE, &[&certificate.basic_fields()]);
    let signature = encode(tag::BIT_STRING, &[&[0], &signer.key().sign(&body).unwrap()]);
    encode(tag::SEQUENCE, &[&body, certificate.signed().algorithm.encoded, &signature]).into()
}

fn text(der: &Der) -> Pem {
    Pem::Text(pem::encode(&pem::Pem::new("CERTIFICATE", der.to_vec())))
}

/// Returns `ok`, or the explanation of the error.
fn verdict(trusted: &Der, chain: &[&Der], host: &str) -> String {
    let verifier = server_verifier(Some(&text(trusted))).unwrap();
    let others: Vec<_> = chain[1..].iter().copied().cloned().collect();
    let host = host.try_into().unwrap();
    let result = verifier.verify_server_cert(chain[0], &others, &host, &[], UnixTime::now());
    result.map_or_else(|error| explain(&error, Peer::Server), |_| "ok".to_owned())
}

#[track_caller]
fn expect(trusted: &Der, chain: &[&Der], expected: &str) {
    let verdict = verdict(trusted, chain, "host");
    assert!(verdict.ends_with(expected), "{verdict}");
}

const UNTRUSTED: &str = "is not from a trusted CA, or lacks its intermediate certificates";

#[test]
fn version_1_is_verified_like_version_3() {
    let root = issue("root", None, as_ca);
    let middle = issue("middle", Some(&root), as_ca);
    let host = issue("host", Some(&middle), |_| {});
    let own = version_1(&host, &middle);
    let old_root = version_1(&root, &root);
    expect(root.der(), &[&own, middle.der()], "ok");
    expect(&old_root, &[&own, middle.der(), &old_root], "ok");
    expect(&old_root, &[&own, &old_root], UNTRUSTED);
    expect(middle.der(), &[&version_1(&host, &root)], "the wrong key");
    expect(root.der(), &[&version_1(&issue("host", Some(&root), expired), &root)], "has expired");
}

#[test]
fn no_byte_of_a_converted_certificate_can_change() {
    let root = issue("root", None, as_ca);
    let host = issue("host", Some(&root), as_ca);
    let trust = Trust::read(&text(root.der())).unwrap();
    for der in [host.der().clone(), version_1(&host, &root)] {
        for peer in [Peer::Client, Peer::Server] {
            trust.verify(peer, &der, &[], UnixTime::now()).unwrap();
            for index in 0..der.len() {
                let mut changed = der.to_vec();
                changed[index] ^= 1;
                let result = trust.verify(peer, &changed.into(), &[], UnixTime::now());
                assert!(result.is_err(), "byte {index}");
            }
        }
    }
}

#[test]
fn a_device_cannot_sign_certificates() {
    let root = issue("root", None, as_ca);
    let device = issue("device", Some(&root), |_| {});
    let host = issue("host", Some(&device), |_| {});
    let old_device = version_1(&device, &root);
    expect(root.der(), &[host.der(), device.der()], "is not a CA");
    expect(root.der(), &[host.der(), &old_device], UNTRUSTED);
    expect(device.der(), &[host.der()], "is not a CA");
    expect(&old_device, &[host.der()], "is not a CA");
    let device = issue("device", None, |params| params.is_ca = IsCa::ExplicitNoCa);
    expect(device.der(), &[issue("host", Some(&device), |_| {}).der()], "is not a CA");
}

#[test]
fn a_named_certificate_is_accepted_within_its_limits() {
    let root = issue("root", None, as_ca);
    for issuer in [None, Some(&root)] {
        let check = |name, change: fn(&mut CertificateParams), expected| {
            let holder = issue(name, issuer, change);
            expect(holder.der(), &[holder.der()], expected);
        };
        check("host", as_ca, "ok");
        check("host", |params| params.is_ca = IsCa::ExplicitNoCa, "ok");
        check("other", as_ca, "another host name");
        check("host", expired, "has expired");
        check("host", |params| params.not_before = date_time_ymd(3000, 1, 1), "not valid yet");
        let for_clients = |params: &mut CertificateParams| {
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        };
        check("host", for_clients, "(extendedKeyUsage)");
        let restricted = |params: &mut CertificateParams| {
            params.custom_extensions = vec![CustomExtension::from_oid_content(&[1, 2], vec![5, 0])];
            params.custom_extensions[0].set_criticality(true);
        };
        check("host", restricted, "critical extension");
        let [named, twin] = [(); 2].map(|()| issue("host", issuer, as_ca));
        assert_ne!(verdict(named.der(), &[twin.der()], "host"), "ok");
    }
}

#[test]
fn the_common_name_counts_only_without_an_alternative_host_name() {
    let root = issue("root", None, as_ca);
    let dns = |name: &str| vec![SanType::DnsName(name.try_into().unwrap())];
    let email = vec![SanType::Rfc822Name("a@b.example".try_into().unwrap())];
    for (common_name, alternatives, host, is_valid) in [
        ("Host.example", vec![], "host.example", true),
        ("*.a.example", vec![], "b.a.example", true),
        ("*.a.example", vec![], "c.b.a.example", false),
        ("192.0.2.7", vec![], "192.0.2.7", true),
        ("192.0.2.7", vec![], "192.0.2.8", false),
        ("host\0.example", vec![], "host", false),
        ("host", email, "host", true),
        ("host", dns("other"), "host", false),
        ("host", vec![SanType::IpAddress([192, 0, 2, 7].into())], "host", false),
        ("My broker", dns("192.0.2.7"), "192.0.2.7", true),
    ] {
        let own = issue(common_name, Some(&root), |params| params.subject_alt_names = alternatives);
        let verdict = verdict(root.der(), &[own.der()], host);
        assert_eq!(verdict == "ok", is_valid, "{common_name} for {host}: {verdict}");
    }
}

#[test]
fn name_constraints_apply_to_the_common_name() {
    for (permitted, expected) in [("host", "ok"), ("other", "its CA may not sign")] {
        let root = issue("root", None, |params| {
            as_ca(params);
            params.name_constraints = Some(NameConstraints {
                permitted_subtrees: vec![GeneralSubtree::DnsName(permitted.into())],
                excluded_subtrees: Vec::new(),
            });
        });
        expect(root.der(), &[&version_1(&issue("host", Some(&root), |_| {}), &root)], expected);
    }
}

#[test]
fn errors_do_not_quote_a_damaged_key() {
    let certificate = issue("host", None, |_| {}).pem();
    for end in ["! -----END PRIVATE KEY-----", ""] {
        let pem = Pem::Text(format!("{certificate}-----BEGIN PRIVATE KEY----- AAAA {end}"));
        for error in [pem.private_key(None).unwrap_err(), pem.certificates().unwrap_err()] {
            assert_eq!(error, "invalid PEM: check the line breaks and the END line");
        }
    }
}
