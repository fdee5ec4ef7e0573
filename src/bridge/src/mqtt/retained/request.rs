//! The subscriptions that request a replay of the remote's retained messages.

use super::{Reconciler, State};
use crate::mqtt::Filters;
use crate::mqtt::overlap::{Overlaps, REPLAY_IDENTIFIER, replay_identifier};
use nightjar_base::Tick;
use nightjar_mqtt::{QoS, RetainHandling, SubscriptionOptions, Version};

/// Filters to subscribe to.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) filters: Filters,
    pub(crate) identifier: Option<u32>,
    /// The filters must be in one SUBSCRIBE.
    pub(crate) is_atomic: bool,
}

impl Reconciler {
    /// Requests a replay with its own subscription identifier. A second SUBSCRIBE restores the normal one.
    pub(crate) fn replay_requests(&self, filters: &Filters, overlaps: &Overlaps) -> Vec<Request> {
        let mut overlapping = overlaps.granted();
        overlapping.retain(|((granted, _), _)| filters.iter().any(|(filter, _)| filter == granted));
        let is_plain = |filter: &String| !overlapping.iter().any(|((other, _), _)| other == filter);
        let plain: Filters = filters.iter().filter(|(filter, _)| is_plain(filter)).cloned().collect();
        let mut requests = self.requests(&plain, Some(REPLAY_IDENTIFIER));
        requests.push(Request { filters: plain, identifier: None, is_atomic: false });
        for (filter, identifier) in overlapping {
            let filters = vec![filter];
            requests.extend(self.requests(&filters, Some(replay_identifier(identifier))));
            requests.push(Request { filters, identifier: Some(identifier), is_atomic: false });
        }
        requests
    }

    /// Requests a replay from a remote that has no subscription identifiers.
    pub(crate) fn unmarked_requests(&mut self, filters: &Filters, version: Version, now: Tick) -> Vec<Request> {
        let requests = self.requests(filters, None);
        // Before MQTT 5, every entry of a SUBSCRIBE causes a replay.
        let entries = requests.iter().flat_map(|request| &request.filters);
        let replayed =
            entries.filter(|(_, options)| version != Version::V5 || options.retain_handling == RetainHandling::Always);
        self.unmarked.expect(replayed.map(|(filter, _)| filter));
        self.replayed_at = now;
        requests
    }

    fn requests(&self, filters: &Filters, identifier: Option<u32>) -> Vec<Request> {
        let replaying = |(filter, options): &(String, SubscriptionOptions), qos| {
            (filter.clone(), SubscriptionOptions { qos, retain_handling: RetainHandling::Always, ..*options })
        };
        if !matches!(self.state, State::Replaying { bypasses_queue: true, .. }) {
            let filters = filters.iter().map(|filter| replaying(filter, filter.1.qos)).collect();
            return vec![Request { filters, identifier, is_atomic: false }];
        }
        // The second entry restores the QoS [MQTT-3.8.4-5]. With a separate SUBSCRIBE, new messages would be downgraded
        // in between, and a lost connection would leave the session at QoS 0.
        let request = |filter: &(String, SubscriptionOptions)| {
            let restoring = (filter.1.qos > QoS::AtMostOnce).then(|| filter.clone());
            let filters = [replaying(filter, QoS::AtMostOnce)].into_iter().chain(restoring).collect();
            Request { filters, identifier, is_atomic: true }
        };
        filters.iter().map(request).collect()
    }
}
