//! The topics under which a Sparkplug Aware MQTT Server retains births (Sparkplug 3.0,
//! `tck-id-conformance-mqtt-aware-*`).

use std::borrow::Cow;

use crate::topic::split_tenant;

const NAMESPACE: &str = "spBv1.0/";
const CERTIFICATES: &str = "$sparkplug/certificates/";

/// If `topic` is that of an NBIRTH or a DBIRTH, returns the topic of its certificate.
#[inline]
pub fn certificate_topic(topic: &str) -> Option<String> {
    let fits = CERTIFICATES.len() + topic.len() <= usize::from(u16::MAX);
    (is_birth(topic.strip_prefix(NAMESPACE)?) && fits).then(|| [CERTIFICATES, topic].concat())
}

/// The inverse of [`certificate_topic`], also for the global topics of a tenant.
#[inline]
pub fn birth_topic(topic: &str) -> Option<Cow<'_, str>> {
    Some(match split_tenant(topic) {
        Some((tenant, own)) => [tenant, own.strip_prefix(CERTIFICATES)?].join("/").into(),
        None => topic.strip_prefix(CERTIFICATES)?.into(),
    })
}

fn is_birth(below_namespace: &str) -> bool {
    let levels = || below_namespace.split('/');
    let expected = match levels().nth(1) {
        Some("NBIRTH") => 3,
        Some("DBIRTH") => 4,
        _ => return false,
    };
    levels().count() == expected && !levels().any(str::is_empty)
}
