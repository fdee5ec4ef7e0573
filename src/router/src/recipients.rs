//! The result of routing: a message's recipients and their delivery options.

use crate::subscribers::{Subscribers, Subscription};
use nightjar_mqtt::QoS;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, OnceLock};

/// The recipients of one publisher's messages on one topic. Valid until any subscription changes.
#[derive(Clone, Debug)]
pub struct Recipients<H> {
    /// The subscribers, ordered by ID. Each appears once.
    pub receivers: Vec<Recipient<H>>,
    /// The shared subscriptions; one member of each receives the message (v5 section 4.8.2).
    pub groups: Vec<SharedRecipients<H>>,
}

/// One subscriber, with the merged options of its matching subscriptions.
#[derive(Clone, Debug)]
pub struct Recipient<H> {
    /// The subscriber's ID.
    pub id: u64,
    /// The handle through which the broker reaches the subscriber.
    pub handle: H,
    /// The highest QoS of the subscriber's matching subscriptions [MQTT-3.3.4-2].
    pub qos: QoS,
    /// Whether any matching subscription has Retain As Published.
    pub retain_as_published: bool,
    /// The identifiers of all matching subscriptions [MQTT-3.3.4-4].
    pub identifiers: Identifiers,
}

/// A matching shared subscription. Different filters under one share name are separate shared subscriptions.
#[derive(Clone, Debug)]
pub struct SharedRecipients<H> {
    /// The whole filter, `$share/name/filter`.
    pub share: Arc<str>,
    /// The members of the shared subscription, ordered by ID. Never empty.
    pub members: Arc<[Recipient<H>]>,
    /// The round-robin counter for choosing a member. It persists while the shared subscription has members.
    pub next_member: Arc<AtomicUsize>,
    /// The cached result of [`Self::count_once`].
    pub(crate) cached_member_count: Arc<OnceLock<usize>>,
}

impl<H: Clone> SharedRecipients<H> {
    /// A copy of the group with only the members that satisfy `stays`. The copy may be empty.
    #[must_use]
    pub fn only(&self, stays: impl Fn(&Recipient<H>) -> bool) -> Self {
        let members = self.members.iter().filter(|member| stays(member)).cloned().collect();
        Self { members, cached_member_count: Arc::default(), ..self.clone() }
    }

    /// Counts the members that satisfy `is_of_kind`. The count is cached and shared by all copies until the members
    /// change, so callers must always pass the same predicate, and its result for a member must never change.
    pub fn count_once(&self, is_of_kind: impl Fn(&H) -> bool) -> usize {
        *self
            .cached_member_count
            .get_or_init(|| self.members.iter().filter(|member| is_of_kind(&member.handle)).count())
    }
}

/// A sorted set of subscription identifiers. It allocates only if it has more than one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identifiers(IdentifierList);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum IdentifierList {
    #[default]
    None,
    One(u32),
    Many(Box<[u32]>),
}

impl Identifiers {
    /// The subscription identifiers, in ascending order.
    #[must_use]
    pub fn as_slice(&self) -> &[u32] {
        match &self.0 {
            IdentifierList::None => &[],
            IdentifierList::One(one) => std::slice::from_ref(one),
            IdentifierList::Many(many) => many,
        }
    }

    /// Whether no matching subscription has an identifier.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        matches!(self.0, IdentifierList::None)
    }

    fn insert(&mut self, identifier: u32) {
        if identifier == 0 {
            return;
        }
        let Err(at) = self.as_slice().binary_search(&identifier) else { return };
        self.0 = match std::mem::take(&mut self.0) {
            IdentifierList::None => IdentifierList::One(identifier),
            IdentifierList::One(one) => IdentifierList::Many([one.min(identifier), one.max(identifier)].into()),
            IdentifierList::Many(many) => {
                let mut many = many.into_vec();
                many.insert(at, identifier);
                IdentifierList::Many(many.into_boxed_slice())
            }
        };
    }
}

impl<H> Recipients<H> {
    /// Whether the message has no recipients.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.receivers.is_empty() && self.groups.is_empty()
    }
}

impl<H: Clone> Recipients<H> {
    /// Builds the recipients of a message from `publisher`, given the subscribers of each matching filter.
    pub(crate) fn build(matched: &[&Subscribers<H>], publisher: u64) -> Self {
        // [MQTT-3.8.3-3]: nothing is sent back to the publisher by a subscription with No Local.
        let wanted = |member: &Subscription<H>| !(member.no_local && member.id == publisher);
        let groups = matched.iter().flat_map(|subscribers| subscribers.groups()).collect();
        let capacity = matched.iter().map(|subscribers| subscribers.non_shared_count()).sum();
        if let [subscribers] = matched {
            let mut receivers = Vec::with_capacity(capacity);
            subscribers.for_each_non_shared(|member| {
                if wanted(member) {
                    receivers.push(Recipient::from_subscription(member));
                }
            });
            return Self { receivers, groups };
        }
        let mut members = Vec::with_capacity(capacity);
        for subscribers in matched {
            subscribers.for_each_non_shared(|member| {
                if wanted(member) {
                    members.push(member);
                }
            });
        }
        // Each filter's subscribers are already sorted, so the stable sort only has to merge them.
        members.sort_by_key(|member| member.id);
        let receivers =
            members.chunk_by(|one, other| one.id == other.id).map(Recipient::from_merged_subscriptions).collect();
        Self { receivers, groups }
    }
}

impl<H: Clone> Recipient<H> {
    pub(crate) fn from_subscription(member: &Subscription<H>) -> Self {
        Self {
            id: member.id,
            handle: member.handle.clone(),
            qos: member.qos,
            retain_as_published: member.retain_as_published,
            identifiers: match member.identifier {
                0 => Identifiers::default(),
                identifier => Identifiers(IdentifierList::One(identifier)),
            },
        }
    }

    /// Merges one subscriber's matching subscriptions into a single recipient. `members` must not be empty.
    fn from_merged_subscriptions(members: &[&Subscription<H>]) -> Self {
        let mut receiver = Self::from_subscription(members[0]);
        for member in &members[1..] {
            receiver.qos = receiver.qos.max(member.qos);
            receiver.retain_as_published |= member.retain_as_published;
            receiver.identifiers.insert(member.identifier);
        }
        receiver
    }
}
