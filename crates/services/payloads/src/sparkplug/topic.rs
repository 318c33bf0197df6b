//! `spBv1.0/GROUP/TYPE/NODE[/DEVICE]`, behind any prefix: that of a tenant, a mount point, a bridge
//! or a certificate. A birth applies only to the topics with its own prefix.

pub(crate) struct Topic<'a> {
    /// Everything before the type.
    group: &'a str,
    /// The type, without its `N` or `D`.
    verb: &'a str,
    node: &'a str,
    device: Option<&'a str>,
}

impl<'a> Topic<'a> {
    pub(crate) fn parse(topic: &'a str) -> Option<Self> {
        let (parent, last) = topic.rsplit_once('/')?;
        Self::of_node(parent, Some(last)).or_else(|| Self::of_node(topic, None))
    }

    fn of_node(topic: &'a str, device: Option<&'a str>) -> Option<Self> {
        let (rest, node) = topic.rsplit_once('/')?;
        let (group, kind) = rest.rsplit_once('/')?;
        let verb = kind.strip_prefix(if device.is_some() { 'D' } else { 'N' })?;
        let is_sparkplug = matches!(verb, "BIRTH" | "DATA" | "CMD" | "DEATH")
            && group.rsplit('/').nth(1) == Some("spBv1.0");
        is_sparkplug.then_some(Self { group, verb, node, device })
    }

    pub(crate) fn is_birth(&self) -> bool {
        self.verb == "BIRTH"
    }

    pub(crate) fn follows_birth(&self) -> bool {
        matches!(self.verb, "DATA" | "CMD")
    }

    /// The topics of its own birth and of its node's birth. For a node, they are the same.
    pub(crate) fn births(&self) -> [String; 2] {
        let Self { group, node, .. } = self;
        let of_node = format!("{group}/NBIRTH/{node}");
        let of_device = self.device.map(|device| format!("{group}/DBIRTH/{node}/{device}"));
        [of_device.unwrap_or_else(|| of_node.clone()), of_node]
    }
}
