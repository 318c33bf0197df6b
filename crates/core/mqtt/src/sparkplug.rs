//! The topics under which a Sparkplug Aware MQTT Server retains births (Sparkplug 3.0,
//! `tck-id-conformance-mqtt-aware-*`).

const NAMESPACE: &str = "spBv1.0/";
const CERTIFICATES: &str = "$sparkplug/certificates/";

/// If `topic` is that of an NBIRTH or a DBIRTH, returns the topic of its certificate.
#[inline]
pub fn certificate_topic(topic: &str) -> Option<String> {
    let fits = CERTIFICATES.len() + topic.len() <= usize::from(u16::MAX);
    (is_birth(topic.strip_prefix(NAMESPACE)?) && fits).then(|| [CERTIFICATES, topic].concat())
}

/// The inverse of [`certificate_topic`].
#[inline]
pub fn birth_topic(topic: &str) -> Option<&str> {
    topic.strip_prefix(CERTIFICATES)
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
