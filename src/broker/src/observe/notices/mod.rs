//! Remembers the clients whose topics are accepted, but probably do not do what they expect. Alerts report them.

pub(crate) mod prefixes;

use crate::Broker;
use crate::core::names::shorten;
use crate::core::outbound::client::ClientHandle;
use crate::core::outbound::subscriber::Subscriber;
use crate::core::time::streak::Streak;
use crate::observe::incidents::address_without_port;
use crate::observe::notices::prefixes::{ForeignPrefix, TopicUsage};
use nightjar_base::Wall;
use nightjar_telemetry::{LogThrottle, escape};
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The maximum number of clients that are remembered for having published control characters.
const MAX_CONTROL_CHARACTER_CLIENTS: usize = 32;

static CONTROL_CHARACTER_LOG: LogThrottle = LogThrottle::new(Duration::from_secs(10));

/// A client's use of a topic that needs an operator's attention.
#[derive(Clone, Debug)]
pub struct Notice {
    /// The client ID, shortened if it is long.
    pub client_id: String,
    /// The client's address, without the port.
    pub address: String,
    /// The topic name or filter, shortened if it is long.
    pub topic: String,
    /// How often the client has repeated this kind of use, on any topic, and when.
    pub streak: Streak,
}

/// The last use of a prefix that another broker reserves.
#[derive(Clone, Debug)]
pub struct PrefixNotice {
    /// The topic prefix that the other broker reserves.
    pub prefix: &'static str,
    /// What the prefix means in the other broker.
    pub meaning: &'static str,
    /// A sentence that says what to use instead of the prefix.
    pub advice: &'static str,
    /// The client that used the prefix.
    pub notice: Notice,
}

struct ForeignPrefixUse {
    prefix: ForeignPrefix,
    notice: Notice,
    /// The subscriber and its routed filter, if the prefix is in a subscription.
    subscription: Option<(Weak<Subscriber>, Arc<str>)>,
}

#[derive(Default)]
pub(crate) struct TopicNotices {
    /// The last use of each foreign prefix. A prefix has one entry for each different advice.
    foreign_prefix_uses: Mutex<Vec<ForeignPrefixUse>>,
    control_character_uses: Mutex<Vec<Notice>>,
}

impl Notice {
    fn new(client: &ClientHandle, topic: &str, now: Wall) -> Self {
        let client_id = shorten(&client.client_id).into();
        let address = address_without_port(&client.info.ingress.client_address);
        Self { client_id, address, topic: shorten(topic).into(), streak: Streak::new(1, now) }
    }

    /// Counts another occurrence if `client` is the client of this notice, and the notice's streak has not ended.
    /// Returns whether the occurrence was counted.
    fn count_repetition(&mut self, client: &ClientHandle, now: Wall) -> bool {
        let is_repeated = self.streak.reaches(now) && self.client_id == shorten(&client.client_id);
        if is_repeated {
            self.streak.add(Streak::new(1, now));
        }
        is_repeated
    }
}

/// Records that a client has used a prefix of another broker. `routed` is the filter of its subscription, if it has one.
#[cold]
pub(crate) fn record_prefix_use(
    broker: &Broker,
    client: &ClientHandle,
    prefix: ForeignPrefix,
    topic: &str,
    routed: Option<&str>,
) {
    let mut uses = broker.topic_notices.foreign_prefix_uses.lock();
    let now = broker.clock.now();
    let known = uses.iter().position(|known| known.prefix == prefix);
    if routed.is_none() && known.is_some_and(|at| uses[at].notice.count_repetition(client, now)) {
        return;
    }
    let is_new = known.is_none_or(|at| !uses.swap_remove(at).notice.streak.reaches(now));
    let subscription = routed.map(|filter| (Weak::clone(&client.subscriber), filter.into()));
    uses.push(ForeignPrefixUse { prefix, notice: Notice::new(client, topic, now), subscription });
    drop(uses);
    if is_new {
        let ForeignPrefix { name, meaning, advice } = prefix;
        tracing::warn!(
            client = %escape(&client.client_id), topic = %escape(&shorten(topic)), prefix = name, meaning, advice,
            "a client uses a prefix of another broker, which has no special meaning here"
        );
    }
}

/// Records that a client has published a control character.
#[cold]
pub(crate) fn record_control_character_use(broker: &Broker, client: &ClientHandle, topic: &str) {
    let mut notices = broker.topic_notices.control_character_uses.lock();
    let now = broker.clock.now();
    if notices.iter_mut().any(|notice| notice.count_repetition(client, now)) {
        return;
    }
    notices.retain(|notice| notice.streak.reaches(now));
    if notices.len() < MAX_CONTROL_CHARACTER_CLIENTS {
        notices.push(Notice::new(client, topic, now));
    }
    drop(notices);
    if let Some(held_back) = CONTROL_CHARACTER_LOG.admit(broker.clock.tick()) {
        tracing::warn!(
            client = %escape(&client.client_id), address = %client.info.ingress.client_address,
            topic = %escape(&shorten(topic)), setting = "mqtt.control_characters", held_back,
            "a client publishes a control character in a topic or property"
        );
    }
}

/// The prefixes that were used recently or are still subscribed to, with the advice for the current settings.
pub(crate) fn prefixes_in_use(broker: &Broker) -> Vec<PrefixNotice> {
    let limits = broker.limits.load();
    let now = broker.clock.now();
    let current = |ForeignPrefixUse { notice, subscription, .. }: &ForeignPrefixUse| {
        let (usage, is_in_use) = match subscription {
            Some((subscriber, filter)) => {
                let subscriber = subscriber.upgrade();
                let name = limits.topic_resolver(None).filter(filter).ok()?;
                let has = |filter: &str| {
                    subscriber.as_ref().is_some_and(|subscriber| subscriber.filters().contains_key(filter))
                };
                // If the prefix has been enabled since, the subscription is a problem only until the client subscribes
                // again.
                let is_in_use = match name.stored() == name.sent() {
                    true => has(filter) || notice.streak.goes_on(now),
                    false => has(filter) && !has(name.stored()),
                };
                (TopicUsage::Subscribe, is_in_use)
            }
            None => (TopicUsage::Publish, notice.streak.reaches(now)),
        };
        let ForeignPrefix { name, meaning, advice } =
            prefixes::find_foreign_prefix(broker, &limits, usage, &notice.topic)?;
        is_in_use.then(|| PrefixNotice { prefix: name, meaning, advice, notice: notice.clone() })
    };
    broker.topic_notices.foreign_prefix_uses.lock().iter().filter_map(current).collect()
}

/// The clients that have published control characters in the last ten minutes.
pub(crate) fn control_characters_in_use(broker: &Broker) -> Vec<Notice> {
    let now = broker.clock.now();
    broker
        .topic_notices
        .control_character_uses
        .lock()
        .iter()
        .filter(|notice| notice.streak.reaches(now))
        .cloned()
        .collect()
}
