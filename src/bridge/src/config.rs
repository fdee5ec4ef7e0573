//! The configuration of a bridge, and the subscriptions that follow from it.

use nightjar_broker::Limits;
use nightjar_config::Bridge;
use nightjar_expression::Selector;
use nightjar_mqtt::{QoS, RetainHandling, SubscriptionOptions};
use nightjar_policy::{Direction, TopicRules};
use std::sync::Arc;

/// The configuration of one bridge.
#[derive(Clone)]
pub struct BridgeConfig {
    /// The settings of the section `bridges.NAME`.
    pub bridge: Bridge,
    /// The parsed topic rules.
    pub rules: Arc<TopicRules>,
    /// The compiled `exclude` and `filter`, if either is set.
    pub selector: Option<Arc<Selector>>,
    /// Limits of the bridge's session at this broker.
    pub limits: Arc<Limits>,
}

impl BridgeConfig {
    /// The highest QoS that the settings allow at the remote.
    pub(crate) fn max_qos(&self) -> QoS {
        QoS::from_bits(self.bridge.max_qos).unwrap_or(QoS::ExactlyOnce)
    }

    /// The subscriptions that receive the messages of this `direction`: at this broker for `Out`, at the remote for
    /// `In`. If several rules have the same filter, its subscription gets the highest of their QoS levels.
    pub(crate) fn subscriptions(&self, direction: Direction) -> Vec<(String, SubscriptionOptions)> {
        let max_qos = match direction {
            Direction::Out => QoS::ExactlyOnce,
            Direction::In => self.max_qos(),
        };
        let mut filters = rule_subscriptions(&self.rules, direction, max_qos);
        if self.bridge.sink.is_some() {
            // A sink subscribes at QoS 1: a rule without a QoS must not lose messages, and QoS 2 would add nothing to
            // the sink's own commit.
            filters.iter_mut().for_each(|(_, options)| options.qos = QoS::AtLeastOnce);
        }
        filters
    }
}

/// The subscriptions of these rules for messages in this `direction`, at no more than `max_qos`.
pub(crate) fn rule_subscriptions(
    rules: &TopicRules,
    direction: Direction,
    max_qos: QoS,
) -> Vec<(String, SubscriptionOptions)> {
    let mut filters: Vec<(String, SubscriptionOptions)> = Vec::new();
    for rule in rules.rules().iter().filter(|rule| rule.carries(direction)) {
        let qos = rule.qos().min(max_qos);
        let filter = match direction {
            Direction::Out => rule.local_filter(),
            Direction::In => rule.remote_filter(),
        };
        match filters.iter_mut().find(|(known, _)| known == filter) {
            Some((_, options)) => options.qos = options.qos.max(qos),
            None => {
                let options = SubscriptionOptions {
                    qos,
                    no_local: true,
                    retain_as_published: true,
                    // The `retained` module requests retained messages separately.
                    retain_handling: RetainHandling::Never,
                    identifier: None,
                };
                filters.push((filter.to_owned(), options));
            }
        }
    }
    filters
}
