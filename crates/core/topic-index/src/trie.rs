//! Finds the subscriptions that match a topic (MQTT 5 section 4.7).
//!
//! Filters without wildcards are in one hash table. Wildcard filters are in a trie of levels.
//! Chains of nodes with one child are merged into one node, so a filter adds at most two nodes,
//! however many levels it has (TOP-9). One hash table contains all edges that do not begin with a
//! wildcard, keyed by the parent node and the text of a level. There is no recursion: a topic with
//! many levels cannot overflow the stack.
//!
//! This module uses neither Tokio nor a clock, and takes no locks. A lookup allocates memory only
//! if more than 16 branches are waiting to be visited at the same time.

use std::hash::Hash;
use std::sync::Arc;

use ahash::RandomState;

use super::id_table::IdTable;
use super::label::{Label, common_levels, level_at, level_end};
use super::slab::{NIL, Slab};
use super::subscribers::{Subscriber, Subscribers};

/// A filter without wildcards.
#[derive(Debug)]
struct ExactFilter<K, E> {
    filter: Arc<str>,
    subscribers: Subscribers<K, E>,
}

/// Every node except the root is the end of a filter, or has at least two children.
#[derive(Debug)]
struct TrieNode<K, E> {
    /// The levels between the parent and this node: one or more, including wildcards.
    label: Label,
    parent: u32,
    /// The child whose label begins with `+`, or `NIL`.
    single_level_child: u32,
    /// The child whose label is `#`, or `NIL`. That child is always a leaf.
    multi_level_child: u32,
    /// The number of children whose label begins with a literal level. They are in the edge table.
    literal_children: u32,
    /// The XOR of the IDs of the literal children. If there is only one, this is its ID, so a merge
    /// can find it without a list of children.
    literal_xor: u32,
    subscribers: Subscribers<K, E>,
}

/// Subscriptions by filter and subscriber. `K` identifies a subscriber (a session or a shared
/// group), and `E` is the data of a subscription.
///
/// Filters must be valid, without `$share/…` (see `sluice_mqtt::TopicFilter::plain`).
#[derive(Debug)]
pub struct Trie<K, E> {
    exact: Slab<ExactFilter<K, E>>,
    exact_by_text: IdTable,
    nodes: Slab<TrieNode<K, E>>,
    /// The children whose label begins with a literal level, by parent and that level.
    edges: IdTable,
    /// Randomly keyed, so that clients cannot choose topics that collide.
    hasher: RandomState,
    len: usize,
}

const ROOT: u32 = 0;

impl<K: Clone + Eq + Hash, E> Trie<K, E> {
    pub fn new() -> Self {
        let mut nodes = Slab::new();
        let root = nodes.insert(TrieNode::new(b"", NIL));
        debug_assert_eq!(root, ROOT);
        Self {
            exact: Slab::new(),
            exact_by_text: IdTable::default(),
            nodes,
            edges: IdTable::default(),
            hasher: RandomState::new(),
            len: 0,
        }
    }

    /// The number of subscriptions.
    pub fn len(&self) -> usize {
        self.len
    }

    /// The number of exact filters and trie nodes. 0 if there are no subscriptions.
    pub fn nodes(&self) -> usize {
        self.exact.len() + self.nodes.len() - 1
    }

    /// Adds or replaces a subscription. Returns the old entry (MQTT-3.8.4-3).
    pub fn insert(
        &mut self,
        filter: impl AsRef<str> + Into<Arc<str>>,
        key: K,
        entry: E,
    ) -> Option<E> {
        let text = filter.as_ref();
        let old = if is_exact(text) {
            let hash = self.hash_text(text);
            let id = self.find_exact(text, hash).unwrap_or_else(|| {
                let subscribers = Subscribers::None;
                let id = self.exact.insert(ExactFilter { filter: filter.into(), subscribers });
                self.exact_by_text.insert(hash, id);
                id
            });
            self.exact[id].subscribers.insert(key, entry)
        } else {
            let id = self.ensure_node(text.as_bytes());
            self.nodes[id].subscribers.insert(key, entry)
        };
        self.len += usize::from(old.is_none());
        old
    }

    /// Removes a subscription, and the nodes that no other subscription needs.
    pub fn remove(&mut self, filter: &str, key: &K) -> Option<E> {
        let removed = if is_exact(filter) {
            let hash = self.hash_text(filter);
            let id = self.find_exact(filter, hash)?;
            let subscribers = &mut self.exact[id].subscribers;
            let removed = subscribers.remove(key)?;
            if subscribers.is_empty() {
                self.exact_by_text.remove(hash, id);
                self.exact.remove(id);
            }
            removed
        } else {
            let id = self.find_node(filter.as_bytes())?;
            let subscribers = &mut self.nodes[id].subscribers;
            let removed = subscribers.remove(key)?;
            if subscribers.is_empty() {
                self.remove_unused(id);
            }
            removed
        };
        self.len -= 1;
        Some(removed)
    }

    pub fn get(&self, filter: &str, key: &K) -> Option<&E> {
        if is_exact(filter) {
            let id = self.find_exact(filter, self.hash_text(filter))?;
            return self.exact[id].subscribers.get(key);
        }
        self.nodes[self.find_node(filter.as_bytes())?].subscribers.get(key)
    }

    /// Calls `visit` for each subscription that matches `topic`. A subscriber with several matching
    /// filters is visited several times.
    pub fn matches(&self, topic: &str, visit: &mut impl FnMut(&Subscriber<K, E>)) {
        self.matching_lists(topic, &mut |list| list.iter().for_each(&mut *visit));
    }

    /// The number of matching subscribers. It takes no longer if a filter has many.
    pub fn count_matches(&self, topic: &str) -> usize {
        let mut count = 0;
        self.matching_lists(topic, &mut |list| count += list.len());
        count
    }

    #[inline]
    fn matching_lists(&self, topic: &str, visit_all: &mut impl FnMut(&[Subscriber<K, E>])) {
        if self.exact.len() > 0
            && let Some(id) = self.find_exact(topic, self.hash_text(topic))
        {
            visit_all(self.exact[id].subscribers.as_slice());
        }
        if self.nodes.len() > 1 {
            self.walk(topic.as_bytes(), visit_all);
        }
    }

    /// Visits each node at most once, and only nodes whose path matches the beginning of the topic.
    fn walk(&self, topic: &[u8], visit: &mut impl FnMut(&[Subscriber<K, E>])) {
        // A wildcard in the first level does not match topics that begin with `$` (MQTT-4.7.2-1).
        let is_system = topic.first() == Some(&b'$');
        let mut pending = NodesToVisit::new();
        // A node, and the byte offset of the next level in the topic. The offset is beyond the end
        // of the topic when no level is left.
        let mut next = Some((ROOT, 0));
        while let Some((id, offset)) = next {
            let node = &self.nodes[id];
            let allows_wildcards = !(is_system && id == ROOT);
            if allows_wildcards && node.multi_level_child != NIL {
                visit(self.nodes[node.multi_level_child].subscribers.as_slice());
            }
            if offset <= topic.len() {
                if allows_wildcards && node.single_level_child != NIL {
                    self.enter(node.single_level_child, topic, offset, &mut pending, visit);
                }
                if node.literal_children > 0
                    && let Some(child) = self.literal_child(id, level_at(topic, offset))
                {
                    self.enter(child, topic, offset, &mut pending, visit);
                }
            }
            next = pending.pop();
        }
    }

    /// Compares the topic with a child's label. If they match, visits the child's subscribers or
    /// adds the child to the pending branches, or both.
    fn enter(
        &self,
        child: u32,
        topic: &[u8],
        offset: usize,
        pending: &mut NodesToVisit,
        visit: &mut impl FnMut(&[Subscriber<K, E>]),
    ) {
        let node = &self.nodes[child];
        match match_label(&node.label, topic, offset) {
            LabelMatch::No => {}
            LabelMatch::Rest => visit(node.subscribers.as_slice()),
            LabelMatch::Until(next) => {
                if next > topic.len() && !node.subscribers.is_empty() {
                    visit(node.subscribers.as_slice());
                }
                if node.child_count() > 0 {
                    pending.push((child, next));
                }
            }
        }
    }

    fn hash_text(&self, text: &str) -> u32 {
        self.hasher.hash_one(text) as u32
    }

    fn hash_edge(&self, parent: u32, level: &[u8]) -> u32 {
        self.hasher.hash_one((parent, level)) as u32
    }

    fn find_exact(&self, filter: &str, hash: u32) -> Option<u32> {
        self.exact_by_text.find(hash, |id| &*self.exact[id].filter == filter)
    }

    fn literal_child(&self, parent: u32, level: &[u8]) -> Option<u32> {
        self.edges.find(self.hash_edge(parent, level), |id| {
            let node = &self.nodes[id];
            node.parent == parent && level_at(&node.label, 0) == level
        })
    }

    fn child(&self, parent: u32, level: &[u8]) -> Option<u32> {
        let id = match level {
            b"+" => self.nodes[parent].single_level_child,
            b"#" => self.nodes[parent].multi_level_child,
            _ => return self.literal_child(parent, level),
        };
        (id != NIL).then_some(id)
    }

    fn find_node(&self, filter: &[u8]) -> Option<u32> {
        let mut id = ROOT;
        let mut offset = 0;
        while offset <= filter.len() {
            id = self.child(id, level_at(filter, offset))?;
            let label = &self.nodes[id].label;
            if common_levels(label, &filter[offset..]) < label.len() {
                return None;
            }
            offset += label.len() + 1;
        }
        Some(id)
    }

    /// Returns the node for a wildcard filter, and creates it if necessary.
    fn ensure_node(&mut self, filter: &[u8]) -> u32 {
        let mut id = ROOT;
        let mut offset = 0;
        while offset <= filter.len() {
            let rest = &filter[offset..];
            let Some(child) = self.child(id, level_at(rest, 0)) else {
                let leaf = self.nodes.insert(TrieNode::new(rest, id));
                self.link(leaf);
                return leaf;
            };
            let label = &self.nodes[child].label;
            let common = common_levels(label, rest);
            id = if common < label.len() { self.split(child, common) } else { child };
            offset += common + 1;
        }
        id
    }

    /// Splits a node after the first `common` bytes of its label. Returns the new upper node.
    fn split(&mut self, lower: u32, common: usize) -> u32 {
        let node = &mut self.nodes[lower];
        let parent = node.parent;
        let rest = Label::new(&node.label[common + 1..]);
        let label = std::mem::replace(&mut node.label, rest);
        let upper = self.nodes.insert(TrieNode::new(&label[..common], parent));
        self.relink(parent, lower, upper);
        self.nodes[lower].parent = upper;
        self.link(lower);
        upper
    }

    /// Called when a node has lost its last subscriber. Removes the node if it has no children, and
    /// merges it with its child if it has exactly one. After a removal, the parent may be merged.
    fn remove_unused(&mut self, id: u32) {
        if id == ROOT {
            return;
        }
        match self.nodes[id].child_count() {
            0 => {
                self.unlink(id);
                let parent = self.nodes.remove(id).parent;
                let parent_node = &self.nodes[parent];
                if parent_node.child_count() == 1 && parent_node.subscribers.is_empty() {
                    self.merge_with_child(parent);
                }
            }
            1 => self.merge_with_child(id),
            2.. => {}
        }
    }

    /// Merges a node without subscribers with its only child, which keeps its ID.
    fn merge_with_child(&mut self, upper: u32) {
        if upper == ROOT {
            return;
        }
        let node = &self.nodes[upper];
        let parent = node.parent;
        let lower =
            [node.single_level_child, node.multi_level_child].into_iter().find(|&id| id != NIL);
        let lower = lower.unwrap_or(node.literal_xor);
        self.unlink(lower);
        // The merged label begins with the upper one, so the edge of the parent stays the same.
        let label = [&*self.nodes[upper].label, &*self.nodes[lower].label].join(&b'/');
        self.relink(parent, upper, lower);
        self.nodes.remove(upper);
        let node = &mut self.nodes[lower];
        node.parent = parent;
        node.label = Label::new(&label);
    }

    /// Adds a node to the children of its parent.
    fn link(&mut self, id: u32) {
        let node = &self.nodes[id];
        let parent = node.parent;
        match level_at(&node.label, 0) {
            b"+" => self.nodes[parent].single_level_child = id,
            b"#" => self.nodes[parent].multi_level_child = id,
            level => {
                self.edges.insert(self.hash_edge(parent, level), id);
                let parent_node = &mut self.nodes[parent];
                parent_node.literal_children += 1;
                parent_node.literal_xor ^= id;
            }
        }
    }

    fn unlink(&mut self, id: u32) {
        let node = &self.nodes[id];
        let parent = node.parent;
        match level_at(&node.label, 0) {
            b"+" => self.nodes[parent].single_level_child = NIL,
            b"#" => self.nodes[parent].multi_level_child = NIL,
            level => {
                self.edges.remove(self.hash_edge(parent, level), id);
                let parent_node = &mut self.nodes[parent];
                parent_node.literal_children -= 1;
                parent_node.literal_xor ^= id;
            }
        }
    }

    /// Replaces the child `old` of a node with `new`. One of the two is the parent of the other.
    fn relink(&mut self, parent: u32, old: u32, new: u32) {
        let parent_node = &mut self.nodes[parent];
        if parent_node.single_level_child == old {
            parent_node.single_level_child = new;
        } else if parent_node.multi_level_child == old {
            parent_node.multi_level_child = new;
        } else {
            parent_node.literal_xor ^= old ^ new;
            // The edge is keyed by the first level of the upper node's label. The upper node is
            // `new` after a split, and `old` before a merge.
            let upper = if self.nodes[new].parent == parent { new } else { old };
            let hash = self.hash_edge(parent, level_at(&self.nodes[upper].label, 0));
            self.edges.replace(hash, old, new);
        }
    }
}

impl<K, E> TrieNode<K, E> {
    fn new(label: &[u8], parent: u32) -> Self {
        Self {
            label: Label::new(label),
            parent,
            single_level_child: NIL,
            multi_level_child: NIL,
            literal_children: 0,
            literal_xor: 0,
            subscribers: Subscribers::None,
        }
    }

    fn child_count(&self) -> u32 {
        self.literal_children
            + u32::from(self.single_level_child != NIL)
            + u32::from(self.multi_level_child != NIL)
    }
}

#[inline]
fn is_exact(filter: &str) -> bool {
    !filter.bytes().any(|byte| byte == b'+' || byte == b'#')
}

enum LabelMatch {
    No,
    /// The label ends with `#`, which matches the rest of the topic.
    Rest,
    /// The label matches, and the topic's next level begins at this byte offset. If the offset is
    /// beyond the end, the whole topic matches.
    Until(usize),
}

#[inline]
fn match_label(label: &[u8], topic: &[u8], mut offset: usize) -> LabelMatch {
    let mut from = 0;
    while from <= label.len() {
        let level = level_at(label, from);
        if level == b"#" {
            return LabelMatch::Rest;
        }
        if offset > topic.len() {
            return LabelMatch::No;
        }
        let end = level_end(topic, offset);
        if level != b"+" && level != &topic[offset..end] {
            return LabelMatch::No;
        }
        from += level.len() + 1;
        offset = end + 1;
    }
    LabelMatch::Until(offset)
}

/// Nodes that a lookup still has to visit, each with a byte offset in the topic. The first `INLINE`
/// entries need no allocation.
struct NodesToVisit {
    inline: [(u32, usize); Self::INLINE],
    used: usize,
    overflow: Vec<(u32, usize)>,
}

impl NodesToVisit {
    const INLINE: usize = 16;

    #[inline]
    fn new() -> Self {
        Self { inline: [(NIL, 0); Self::INLINE], used: 0, overflow: Vec::new() }
    }

    #[inline]
    fn push(&mut self, branch: (u32, usize)) {
        if self.used < Self::INLINE {
            self.inline[self.used] = branch;
            self.used += 1;
        } else {
            self.overflow.push(branch);
        }
    }

    #[inline]
    fn pop(&mut self) -> Option<(u32, usize)> {
        if let Some(branch) = self.overflow.pop() {
            return Some(branch);
        }
        self.used = self.used.checked_sub(1)?;
        Some(self.inline[self.used])
    }
}
