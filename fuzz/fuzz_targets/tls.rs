//! Reads arbitrary bytes as a ClientHello and as a certificate.

#![no_main]

use rustls_pki_types::ServerName;
use sluice_tls::{Certificate, ClientHello, verify_name};

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    if let Some(limit) = ClientHello::parse(bytes).and_then(|hello| hello.record_limit()) {
        assert!((64..16_384).contains(&limit));
    }
    if let Some(certificate) = Certificate::parse(bytes) {
        let _fields = (certificate.common_names(), certificate.validity(), certificate.is_ca());
        let _algorithms = certificate.check_algorithms();
        let _name = verify_name(
            bytes,
            &ServerName::try_from("localhost").expect("the fixed input is valid"),
        );
    }
});
