//! TLS between the broker and the database.

use serde_json::json;
use sluice_harness::certificate_authority::Authority;

use super::{Site, UNAVAILABLE};

pub(super) fn each_mode_verifies_what_it_promises(site: &Site) {
    let url = site.url(site.database.tls_port());
    let (own, foreign) = (site.database.authority().pem(), Authority::new().pem());
    for (mode, ca, name, expected) in [
        ("verify", own.as_str(), "localhost", 0),
        ("verify", &own, "other.test", UNAVAILABLE),
        ("verify", &foreign, "localhost", UNAVAILABLE),
        ("verify", "", "localhost", UNAVAILABLE),
        ("verify-ca", &own, "other.test", 0),
        ("verify-ca", &foreign, "other.test", UNAVAILABLE),
        ("unverified", "", "other.test", 0),
    ] {
        site.configure(&json!({ "url": url, "tls": mode, "caCert": ca, "tlsServerName": name }));
        assert_eq!(site.answer("pump"), expected, "{mode}, {name}, own CA: {}", ca == own);
    }
}

pub(super) fn a_client_certificate_is_sent(site: &mut Site) {
    site.database.require_client_certificates();
    let mut changes = json!({ "url": site.url(site.database.tls_port()), "tls": "unverified" });
    site.configure(&changes);
    assert_eq!(site.answer("pump"), UNAVAILABLE);
    let certificate = site.database.authority().device("broker", 2);
    changes["cert"] = certificate.pem.into();
    changes["privateKey"] = certificate.key.serialize_pem().into();
    site.configure(&changes);
    assert_eq!(site.answer("pump"), 0);
}
