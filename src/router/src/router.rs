//! The router: a trie of filters whose slots hold the subscribers.

use crate::recipients::{Recipients, SharedRecipients};
use crate::subscribers::{Subscribers, Subscription};
use nightjar_mqtt::SubscriptionOptions;
use nightjar_trie::{Place, Slab, Trie};
use smallvec::SmallVec;
use std::ops::ControlFlow;

/// All subscriptions, by topic filter.
///
/// `H` is the broker's handle of a subscriber; it is cloned into each result of `Router::plan`, so it should be cheap
/// to clone (an `Arc`). Subscribers are identified by their IDs. Filters and topics must already be validated.
pub struct Router<H> {
    trie: Trie,
    subscribers_by_slot: Slab<Subscribers<H>>,
    subscription_count: usize,
    shared_subscription_count: usize,
}

impl<H: Clone> Default for Router<H> {
    fn default() -> Self {
        Self::new()
    }
}

impl<H: Clone> Router<H> {
    /// Creates an empty router.
    #[must_use]
    pub fn new() -> Self {
        Self {
            trie: Trie::new(),
            subscribers_by_slot: Slab::new(),
            subscription_count: 0,
            shared_subscription_count: 0,
        }
    }

    /// Subscribes the subscriber `id` to `filter`, or updates the handle and options of its existing subscription.
    /// Returns whether the subscription is new.
    ///
    /// `share` is the share name of a shared subscription: `g` of `$share/g/filter`.
    pub fn subscribe(
        &mut self,
        filter: &str,
        share: Option<&str>,
        id: u64,
        handle: &H,
        options: SubscriptionOptions,
    ) -> bool {
        let place = self.trie.make(filter);
        let slot = self.trie.slot(place).unwrap_or_else(|| {
            let slot = self.subscribers_by_slot.insert(Subscribers::None);
            self.trie.set_slot(place, slot);
            slot
        });
        let subscription = Subscription::new(id, handle.clone(), options);
        let new = match share {
            None => self.subscribers_by_slot[slot].insert(subscription),
            Some(share) => self.subscribers_by_slot[slot].insert_shared(share, filter, subscription),
        };
        self.subscription_count += usize::from(new);
        self.shared_subscription_count += usize::from(new && share.is_some());
        new
    }

    /// Removes the subscription of the subscriber `id` to `filter` with the share name `share`. Returns whether it
    /// existed.
    pub fn unsubscribe(&mut self, filter: &str, share: Option<&str>, id: u64) -> bool {
        let Some(place) = self.trie.find(filter) else { return false };
        let Some(slot) = self.trie.slot(place) else { return false };
        let removed = match share {
            None => self.subscribers_by_slot[slot].remove(id),
            Some(share) => self.subscribers_by_slot[slot].remove_shared(share, id),
        };
        self.subscription_count -= usize::from(removed);
        self.shared_subscription_count -= usize::from(removed && share.is_some());
        if self.subscribers_by_slot[slot].is_empty() {
            self.remove_filter(place, slot);
        }
        removed
    }

    fn remove_filter(&mut self, place: Place, slot: u32) {
        self.subscribers_by_slot.remove(slot);
        self.trie.prune(place);
        let (live, occupied) = self.trie.fill();
        let (live, occupied) = (live + self.subscribers_by_slot.live(), occupied + self.subscribers_by_slot.occupied());
        // Compaction visits all allocated entries, but runs only when most of them were removed, so its amortized cost
        // per removal is constant.
        let sparse = occupied > 64 && live < occupied / 4;
        if sparse || self.subscription_count == 0 {
            let slots = self.subscribers_by_slot.compact();
            self.trie.compact(&slots);
        }
    }

    /// The recipients of a message on `topic`. `publisher` is the sender's subscriber ID, or any unused ID.
    ///
    /// A subscriber with several matching subscriptions appears once, with merged options: see
    /// [`Recipient`](crate::Recipient). The publisher's own No Local subscriptions are skipped.
    #[must_use]
    pub fn plan(&self, topic: &str, publisher: u64) -> Recipients<H> {
        let mut matched: SmallVec<&Subscribers<H>, 8> = SmallVec::new();
        let _ = self.trie.walk(topic, |slot| {
            matched.push(&self.subscribers_by_slot[slot]);
            ControlFlow::Continue(())
        });
        Recipients::build(&matched, publisher)
    }

    /// The members of the shared subscription `$share/share/filter`.
    #[must_use]
    pub fn group(&self, filter: &str, share: &str) -> Option<SharedRecipients<H>> {
        self.subscribers_by_slot[self.trie.slot(self.trie.find(filter)?)?].group(share)
    }

    /// Whether any subscription, plain or shared, matches `topic`.
    #[must_use]
    pub fn has_match(&self, topic: &str) -> bool {
        self.trie.walk(topic, |_| ControlFlow::Break(())).is_break()
    }

    /// The number of subscriptions, shared ones included.
    #[must_use]
    pub fn len(&self) -> usize {
        self.subscription_count
    }

    /// Whether there is no subscription.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.subscription_count == 0
    }

    /// The number of subscriptions that are shared.
    #[must_use]
    pub fn shared_len(&self) -> usize {
        self.shared_subscription_count
    }

    /// The number of distinct topic filters, ignoring share names.
    #[must_use]
    pub fn filters(&self) -> usize {
        self.subscribers_by_slot.live()
    }

    /// The number of nodes in the trie, its root included.
    #[must_use]
    pub fn nodes(&self) -> usize {
        self.trie.nodes()
    }

    /// The approximate memory use in bytes, excluding the targets of the handles. Visits every filter.
    #[must_use]
    pub fn memory(&self) -> usize {
        let outside: usize = self.subscribers_by_slot.iter().map(Subscribers::heap_bytes).sum();
        self.trie.memory() + self.subscribers_by_slot.memory() + outside
    }
}
