//! Compares the router with a linear search of a list of subscriptions.

#![allow(clippy::unwrap_used)]

use nightjar_mqtt::{QoS, SubscriptionOptions};
use nightjar_router::Router;
use proptest::prelude::*;
use std::collections::BTreeMap;

type SubscriptionKey = (String, Option<String>, u64);
type RecipientFields = (u64, u64, QoS, bool, Vec<u32>);

#[derive(Default)]
struct Model(BTreeMap<SubscriptionKey, (u64, SubscriptionOptions)>);

fn matches(filter: &str, topic: &str) -> bool {
    fn levels_match(filter: &[&str], topic: &[&str]) -> bool {
        match (filter, topic) {
            (["#"], _) | ([], []) => true,
            ([one, filter @ ..], [other, topic @ ..]) => (*one == "+" || one == other) && levels_match(filter, topic),
            _ => false,
        }
    }
    let hidden = topic.starts_with('$') && filter.starts_with(['+', '#']);
    !hidden && levels_match(&filter.split('/').collect::<Vec<_>>(), &topic.split('/').collect::<Vec<_>>())
}

impl Model {
    fn expected_receivers(&self, topic: &str, publisher: u64) -> Vec<RecipientFields> {
        let mut receivers: BTreeMap<u64, RecipientFields> = BTreeMap::new();
        for ((filter, share, id), (handle, options)) in &self.0 {
            if share.is_some() || !matches(filter, topic) || options.no_local && *id == publisher {
                continue;
            }
            let fields = receivers.entry(*id).or_insert((*id, *handle, QoS::AtMostOnce, false, Vec::new()));
            fields.2 = fields.2.max(options.qos);
            fields.3 |= options.retain_as_published;
            fields.4.extend(options.identifier);
            fields.4.sort_unstable();
            fields.4.dedup();
        }
        receivers.into_values().collect()
    }

    fn expected_groups(&self, topic: &str) -> Vec<(String, Vec<RecipientFields>)> {
        let mut groups: BTreeMap<String, Vec<RecipientFields>> = BTreeMap::new();
        for ((filter, share, id), (handle, options)) in &self.0 {
            if let Some(share) = share
                && matches(filter, topic)
            {
                let identifiers = options.identifier.into_iter().collect();
                let member = (*id, *handle, options.qos, options.retain_as_published, identifiers);
                groups.entry(format!("$share/{share}/{filter}")).or_default().push(member);
            }
        }
        groups.into_iter().collect()
    }
}

fn recipient_fields(receivers: &[nightjar_router::Recipient<u64>]) -> Vec<RecipientFields> {
    receivers
        .iter()
        .map(|r| (r.id, r.handle, r.qos, r.retain_as_published, r.identifiers.as_slice().to_vec()))
        .collect()
}

/// The router and the model. Each step is applied to both and compared.
#[derive(Default)]
struct RouterAndModel {
    router: Router<u64>,
    model: Model,
}

impl RouterAndModel {
    /// A subscriber's handle is derived from its ID alone, as in the broker.
    fn subscribe(&mut self, filter: &str, share: Option<&str>, id: u64, options: SubscriptionOptions) {
        let new = self.router.subscribe(filter, share, id, &(id * 10), options);
        let old = self.model.0.insert((filter.to_owned(), share.map(str::to_owned), id), (id * 10, options));
        assert_eq!(new, old.is_none(), "subscribe {filter} {share:?} {id}");
    }

    fn unsubscribe(&mut self, filter: &str, share: Option<&str>, id: u64) {
        let removed = self.router.unsubscribe(filter, share, id);
        let old = self.model.0.remove(&(filter.to_owned(), share.map(str::to_owned), id));
        assert_eq!(removed, old.is_some(), "unsubscribe {filter} {share:?} {id}");
    }

    fn assert_same_recipients(&self, topic: &str, publisher: u64) {
        let plan = self.router.plan(topic, publisher);
        assert_eq!(
            recipient_fields(&plan.receivers),
            self.model.expected_receivers(topic, publisher),
            "plan {topic} of {publisher}"
        );
        let mut groups: Vec<_> =
            plan.groups.iter().map(|g| (g.share.to_string(), recipient_fields(&g.members))).collect();
        groups.sort();
        let expected = self.model.expected_groups(topic);
        assert_eq!(groups, expected, "groups of {topic}");
        let any = self.model.0.keys().any(|(filter, ..)| matches(filter, topic));
        assert_eq!(self.router.has_match(topic), any, "{topic}");
    }

    fn check_counts(&self) {
        let shared = self.model.0.keys().filter(|(_, share, _)| share.is_some()).count();
        assert_eq!((self.router.len(), self.router.shared_len()), (self.model.0.len(), shared));
        let mut filters: Vec<&str> = self.model.0.keys().map(|(filter, ..)| filter.as_str()).collect();
        filters.dedup();
        assert_eq!(self.router.filters(), filters.len());
        let mut prefixes: Vec<&str> = Vec::new();
        for filter in filters {
            let path = if filter == "#" { continue } else { filter.trim_suffix("/#") };
            prefixes.extend(path.match_indices('/').map(|(at, _)| &path[..at]));
            prefixes.push(path);
        }
        prefixes.sort_unstable();
        prefixes.dedup();
        assert_eq!(self.router.nodes(), prefixes.len() + 1, "a node for each prefix, and the root");
    }
}

/// A deterministic random number generator (xorshift64*).
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_F491_4F6C_DD1D) >> 33) % bound
    }

    fn pick<'a>(&mut self, choices: &[&'a str]) -> &'a str {
        choices[usize::try_from(self.below(choices.len() as u64)).unwrap()]
    }

    fn random_topic(&mut self, choices: &[&str]) -> String {
        let levels = 1 + self.below(4);
        let mut topic = self.pick(choices).to_owned();
        for _ in 1..levels {
            topic.push('/');
            topic.push_str(self.pick(choices));
        }
        topic
    }

    fn random_filter(&mut self, choices: &[&str]) -> String {
        let filter = self.random_topic(choices);
        match self.below(6) {
            0 => format!("{filter}/#"),
            1 if self.below(8) == 0 => "#".to_owned(),
            _ => filter,
        }
    }

    fn random_options(&mut self) -> SubscriptionOptions {
        SubscriptionOptions {
            qos: QoS::from_bits(u8::try_from(self.below(3)).unwrap()).unwrap(),
            no_local: self.below(4) == 0,
            retain_as_published: self.below(4) == 0,
            identifier: (self.below(2) == 0).then(|| 1 + u32::try_from(self.below(5)).unwrap()),
            ..SubscriptionOptions::default()
        }
    }
}

/// Runs `steps` random steps with `ids` different subscribers, in phases that grow and shrink the router. `texts` are
/// the possible topic levels.
fn run_random_steps(seed: u64, steps: u64, texts: &[&str], ids: u64) {
    let mut rng = Rng(seed);
    let mut pair = RouterAndModel::default();
    let wild: Vec<&str> = texts.iter().copied().chain(["+", "+"]).collect();
    let mut grow = 5;
    for step in 0..steps {
        if step % 512 == 0 {
            grow = 1 + rng.below(8);
            pair.check_counts();
        }
        let share = rng.below(4);
        let share = ["g", "h"].get(usize::try_from(share).unwrap()).copied();
        let id = rng.below(ids);
        match rng.below(16) {
            0..4 => pair.assert_same_recipients(&rng.random_topic(texts), id),
            dice if dice < 4 + grow && pair.model.0.len() < 200 => {
                let filter = rng.random_filter(&wild);
                let options = rng.random_options();
                pair.subscribe(&filter, share, id, options);
            }
            4 => pair.unsubscribe(&rng.random_filter(&wild), share, id),
            _ => {
                let Some(nth) = rng.below(1 + pair.model.0.len() as u64).checked_sub(1) else { continue };
                let (filter, share, id) = pair.model.0.keys().nth(usize::try_from(nth).unwrap()).unwrap().clone();
                pair.unsubscribe(&filter, share.as_deref(), id);
            }
        }
    }
    for (filter, share, id) in pair.model.0.keys().cloned().collect::<Vec<_>>() {
        pair.unsubscribe(&filter, share.as_deref(), id);
    }
    pair.check_counts();
    assert_eq!(pair.router.nodes(), 1);
}

#[test]
fn many_filters_with_few_subscribers_each() {
    run_random_steps(1, 400_000, &["a", "b", "c", "", "$d", "longer than a level usually is"], 8);
}

#[test]
fn few_filters_with_many_subscribers_each() {
    run_random_steps(2, 400_000, &["a", "$b"], 90);
}

#[test]
fn hardly_any_subscriptions() {
    run_random_steps(3, 400_000, &["a", "b"], 2);
}

fn level_strategy(wild: bool) -> impl Strategy<Value = String> {
    let wildcards = if wild { 3 } else { 0 };
    prop_oneof![4 => "[ab]", 1 => "", 1 => "\\$[a]", 1 => "[^/+#\0]{0,3}", wildcards => Just("+".to_owned())]
}

fn topic_or_filter_strategy(wild: bool) -> impl Strategy<Value = String> {
    (prop::collection::vec(level_strategy(wild), 1..6), any::<u8>()).prop_map(move |(mut levels, dice)| {
        if wild && dice < 60 {
            levels.push("#".to_owned());
        }
        levels.join("/")
    })
}

proptest! {
    #[test]
    fn plans_match_the_model_for_arbitrary_subscriptions(
        steps in prop::collection::vec((topic_or_filter_strategy(true), prop::option::of("[gh]"), 0..4_u64, 1..u64::MAX), 1..40),
        topics in prop::collection::vec(topic_or_filter_strategy(false), 1..20),
    ) {
        let mut pair = RouterAndModel::default();
        for (n, (filter, share, id, seed)) in steps.iter().enumerate() {
            pair.subscribe(filter, share.as_deref(), *id, Rng(*seed).random_options());
            if n % 3 == 2 {
                let (filter, share, id, _) = &steps[n / 2];
                pair.unsubscribe(filter, share.as_deref(), *id);
            }
        }
        pair.check_counts();
        for topic in &topics {
            pair.assert_same_recipients(topic, 1);
        }
    }
}
