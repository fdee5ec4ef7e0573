//! The subscribers of one filter. Most filters have one, but some have very many, or shared subscriptions.

use crate::recipients::{Recipient, SharedRecipients};
use nightjar_mqtt::{QoS, SubscriptionOptions};
use std::collections::BTreeMap;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, OnceLock};

/// One subscription, with only the fields that routing needs.
pub(crate) struct Subscription<H> {
    pub(crate) id: u64,
    pub(crate) handle: H,
    /// The subscription identifier, or 0 if the client gave none.
    pub(crate) identifier: u32,
    pub(crate) qos: QoS,
    pub(crate) no_local: bool,
    pub(crate) retain_as_published: bool,
}

impl<H> Subscription<H> {
    pub(crate) fn new(id: u64, handle: H, options: SubscriptionOptions) -> Self {
        Self {
            id,
            handle,
            identifier: options.identifier.unwrap_or(0),
            qos: options.qos,
            no_local: options.no_local,
            retain_as_published: options.retain_as_published,
        }
    }
}

/// A set of subscriptions, at most one per subscriber, ordered by subscriber ID.
pub(crate) enum Members<H> {
    /// Up to `MAX_VEC_LEN` subscriptions in a sorted vector, which uses the least memory.
    Few(Vec<Subscription<H>>),
    /// Any number of subscriptions in a tree, which keeps insertion fast.
    Many(BTreeMap<u64, Subscription<H>>),
}

const MAX_VEC_LEN: usize = 32;

impl<H> Members<H> {
    const fn new() -> Self {
        Self::Few(Vec::new())
    }

    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Few(few) => few.len(),
            Self::Many(many) => many.len(),
        }
    }

    /// Adds or replaces a subscriber's subscription. Returns whether it is new.
    fn insert(&mut self, subscription: Subscription<H>) -> bool {
        match self {
            Self::Few(few) => match few.binary_search_by_key(&subscription.id, |member| member.id) {
                Ok(at) => {
                    few[at] = subscription;
                    false
                }
                Err(at) => {
                    few.insert(at, subscription);
                    if few.len() > MAX_VEC_LEN {
                        let few = std::mem::take(few);
                        *self = Self::Many(few.into_iter().map(|member| (member.id, member)).collect());
                    }
                    true
                }
            },
            Self::Many(many) => many.insert(subscription.id, subscription).is_none(),
        }
    }

    fn remove(&mut self, id: u64) -> bool {
        match self {
            Self::Few(few) => few.binary_search_by_key(&id, |member| member.id).map(|at| few.remove(at)).is_ok(),
            Self::Many(many) => {
                let removed = many.remove(&id).is_some();
                // Convert back to a vector only at half the limit, so that a subscriber that repeatedly joins and
                // leaves causes no conversions.
                if many.len() <= MAX_VEC_LEN / 2 {
                    *self = Self::Few(std::mem::take(many).into_values().collect());
                }
                removed
            }
        }
    }

    fn for_each<'a>(&'a self, visit: impl FnMut(&'a Subscription<H>)) {
        match self {
            Self::Few(few) => few.iter().for_each(visit),
            Self::Many(many) => many.values().for_each(visit),
        }
    }
}

/// The members of one shared subscription: one share name and one filter [MQTT-4.8.2-1].
struct Group<H> {
    /// The whole filter, `$share/…/…`.
    share: Arc<str>,
    members: Members<H>,
    /// The cached member list, which all routing results share. It is rebuilt at the first lookup after a change, so a
    /// burst of subscriptions costs one copy.
    cached_recipients: OnceLock<SharedRecipients<H>>,
    next_member: Arc<AtomicUsize>,
}

impl<H: Clone> Group<H> {
    fn recipients(&self) -> SharedRecipients<H> {
        let build = || {
            let mut members = Vec::with_capacity(self.members.len());
            self.members.for_each(|member| members.push(Recipient::from_subscription(member)));
            let (share, next_member) = (Arc::clone(&self.share), Arc::clone(&self.next_member));
            SharedRecipients { share, members: members.into(), next_member, cached_member_count: Arc::default() }
        };
        self.cached_recipients.get_or_init(build).clone()
    }
}

/// All subscribers of one filter.
#[derive(Default)]
pub(crate) enum Subscribers<H> {
    /// No subscribers: the slab entry is unused.
    #[default]
    None,
    /// A single plain subscriber. This is the common case, and needs no allocation.
    One(Subscription<H>),
    /// Several subscribers, or any shared subscriptions.
    Multiple(Box<MultipleSubscribers<H>>),
}

/// The non-shared subscribers of a filter, and its shared subscriptions by share name.
pub(crate) struct MultipleSubscribers<H> {
    non_shared: Members<H>,
    groups: BTreeMap<Box<str>, Group<H>>,
}

impl<H: Clone> Subscribers<H> {
    pub(crate) fn is_empty(&self) -> bool {
        matches!(self, Self::None)
    }

    /// The number of subscribers whose subscriptions are not shared.
    pub(crate) fn non_shared_count(&self) -> usize {
        match self {
            Self::None => 0,
            Self::One(_) => 1,
            Self::Multiple(multiple) => multiple.non_shared.len(),
        }
    }

    fn convert_to_multiple(&mut self) -> &mut MultipleSubscribers<H> {
        if !matches!(self, Self::Multiple(_)) {
            let mut plain = Members::new();
            if let Self::One(subscription) = std::mem::take(self) {
                plain.insert(subscription);
            }
            *self = Self::Multiple(Box::new(MultipleSubscribers { non_shared: plain, groups: BTreeMap::new() }));
        }
        match self {
            Self::Multiple(multiple) => multiple,
            Self::None | Self::One(_) => unreachable!("converted to Multiple above"),
        }
    }

    /// Converts a `Multiple` back to the smaller variant `None` or `One` if possible.
    fn shrink_to_smallest_variant(&mut self) {
        let Self::Multiple(multiple) = self else { return };
        if !multiple.groups.is_empty() || multiple.non_shared.len() > 1 {
            return;
        }
        let last = match &mut multiple.non_shared {
            Members::Few(few) => few.pop(),
            Members::Many(many) => many.pop_first().map(|(_, member)| member),
        };
        *self = last.map_or(Self::None, Self::One);
    }

    /// Adds or replaces a non-shared subscription. Returns whether the subscription is new.
    pub(crate) fn insert(&mut self, subscription: Subscription<H>) -> bool {
        match self {
            Self::None => {
                *self = Self::One(subscription);
                true
            }
            Self::One(one) if one.id == subscription.id => {
                *one = subscription;
                false
            }
            _ => self.convert_to_multiple().non_shared.insert(subscription),
        }
    }

    /// Adds or replaces a subscription that is shared under `share`; returns whether it is new.
    pub(crate) fn insert_shared(&mut self, share: &str, filter: &str, subscription: Subscription<H>) -> bool {
        let groups = &mut self.convert_to_multiple().groups;
        if let Some(group) = groups.get_mut(share) {
            group.cached_recipients.take();
            return group.members.insert(subscription);
        }
        let mut members = Members::new();
        members.insert(subscription);
        let group = Group {
            share: format!("$share/{share}/{filter}").into(),
            members,
            cached_recipients: OnceLock::new(),
            next_member: Arc::new(AtomicUsize::new(0)),
        };
        groups.insert(share.into(), group);
        true
    }

    /// Removes the subscriber's non-shared subscription. Returns whether it existed.
    pub(crate) fn remove(&mut self, id: u64) -> bool {
        let removed = match self {
            Self::None => false,
            Self::One(one) if one.id == id => {
                *self = Self::None;
                true
            }
            Self::One(_) => false,
            Self::Multiple(multiple) => multiple.non_shared.remove(id),
        };
        self.shrink_to_smallest_variant();
        removed
    }

    /// Removes the subscriber from the shared subscription `share`. Returns whether the subscriber was a member.
    pub(crate) fn remove_shared(&mut self, share: &str, id: u64) -> bool {
        let Self::Multiple(multiple) = self else { return false };
        let Some(group) = multiple.groups.get_mut(share) else { return false };
        let removed = group.members.remove(id);
        group.cached_recipients.take();
        if group.members.len() == 0 {
            multiple.groups.remove(share);
        }
        self.shrink_to_smallest_variant();
        removed
    }

    /// Visits the non-shared subscriptions in the order of their subscribers' IDs.
    pub(crate) fn for_each_non_shared<'a>(&'a self, mut visit: impl FnMut(&'a Subscription<H>)) {
        match self {
            Self::None => {}
            Self::One(one) => visit(one),
            Self::Multiple(multiple) => multiple.non_shared.for_each(visit),
        }
    }

    /// The members of the shared subscription with the share name `share`.
    pub(crate) fn group(&self, share: &str) -> Option<SharedRecipients<H>> {
        match self {
            Self::Multiple(multiple) => multiple.groups.get(share).map(Group::recipients),
            Self::None | Self::One(_) => None,
        }
    }

    /// The members of each shared subscription, ordered by share name.
    pub(crate) fn groups(&self) -> impl Iterator<Item = SharedRecipients<H>> {
        let groups = match self {
            Self::Multiple(multiple) => Some(multiple.groups.values().map(Group::recipients)),
            Self::None | Self::One(_) => None,
        };
        groups.into_iter().flatten()
    }

    /// The heap memory that these subscriptions use, in bytes.
    pub(crate) fn heap_bytes(&self) -> usize {
        let Self::Multiple(multiple) = self else { return 0 };
        let subscription = size_of::<Subscription<H>>();
        let members = |members: &Members<H>| match members {
            Members::Few(few) => few.capacity() * subscription,
            // Assume that the B-tree's leaves are two thirds full.
            Members::Many(many) => many.len() * (subscription + 8) * 3 / 2,
        };
        let group = |group: &Group<H>| {
            let shared = group.cached_recipients.get().map_or(0, |receivers| size_of_val::<[_]>(&receivers.members));
            // The share name counts twice, because it is also the key of the map.
            members(&group.members) + shared + 2 * group.share.len() + size_of::<Group<H>>() + 64
        };
        size_of::<MultipleSubscribers<H>>()
            + members(&multiple.non_shared)
            + multiple.groups.values().map(group).sum::<usize>()
    }
}
