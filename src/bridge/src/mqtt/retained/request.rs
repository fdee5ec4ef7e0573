//! The subscriptions that request a replay of the remote's retained messages.

use super::{ReconcileState, RetainedReconciler};
use crate::mqtt::FiltersWithOptions;
use crate::mqtt::overlap::{OverlappingFilters, REPLAY_IDENTIFIER, replay_identifier};
use nightjar_base::Tick;
use nightjar_mqtt::{QoS, RetainHandling, SubscriptionOptions, Version};

/// Filters to subscribe to, with their subscription identifier.
#[derive(Debug)]
pub(crate) struct SubscribeRequest {
    pub(crate) filters: FiltersWithOptions,
    pub(crate) identifier: Option<u32>,
    /// Whether the filters must be sent in a single SUBSCRIBE packet.
    pub(crate) needs_single_packet: bool,
}

impl RetainedReconciler {
    /// The subscriptions that request the remote's retained messages under a special subscription identifier. A second
    /// SUBSCRIBE restores the normal identifier.
    pub(crate) fn replay_requests(
        &self,
        filters: &FiltersWithOptions,
        overlaps: &OverlappingFilters,
    ) -> Vec<SubscribeRequest> {
        let mut overlapping = overlaps.granted_filters();
        overlapping.retain(|((granted, _), _)| filters.iter().any(|(filter, _)| filter == granted));
        let is_plain = |filter: &String| !overlapping.iter().any(|((other, _), _)| other == filter);
        let plain: FiltersWithOptions = filters.iter().filter(|(filter, _)| is_plain(filter)).cloned().collect();
        let mut requests = self.build_subscribe_requests(&plain, Some(REPLAY_IDENTIFIER));
        requests.push(SubscribeRequest { filters: plain, identifier: None, needs_single_packet: false });
        for (filter, identifier) in overlapping {
            let filters = vec![filter];
            requests.extend(self.build_subscribe_requests(&filters, Some(replay_identifier(identifier))));
            requests.push(SubscribeRequest { filters, identifier: Some(identifier), needs_single_packet: false });
        }
        requests
    }

    /// The subscriptions that request the retained messages of a remote without subscription identifiers. Also records
    /// that their replays are expected.
    pub(crate) fn unmarked_replay_requests(
        &mut self,
        filters: &FiltersWithOptions,
        version: Version,
        now: Tick,
    ) -> Vec<SubscribeRequest> {
        let requests = self.build_subscribe_requests(filters, None);
        // Before MQTT 5, every filter in a SUBSCRIBE makes the remote replay its retained messages.
        let entries = requests.iter().flat_map(|request| &request.filters);
        let replayed =
            entries.filter(|(_, options)| version != Version::V5 || options.retain_handling == RetainHandling::Always);
        self.unmarked_replays.expect_replay_of(replayed.map(|(filter, _)| filter));
        self.last_replay_message_at = now;
        requests
    }

    fn build_subscribe_requests(&self, filters: &FiltersWithOptions, identifier: Option<u32>) -> Vec<SubscribeRequest> {
        let replaying = |(filter, options): &(String, SubscriptionOptions), qos| {
            (filter.clone(), SubscriptionOptions { qos, retain_handling: RetainHandling::Always, ..*options })
        };
        if !matches!(self.state, ReconcileState::Replaying { bypasses_queue: true, .. }) {
            let filters = filters.iter().map(|filter| replaying(filter, filter.1.qos)).collect();
            return vec![SubscribeRequest { filters, identifier, needs_single_packet: false }];
        }
        // The filter is listed a second time to restore its QoS [MQTT-3.8.4-5]. With a separate SUBSCRIBE, new messages
        // would be downgraded in between, and a lost connection would leave the subscription at QoS 0.
        let request = |filter: &(String, SubscriptionOptions)| {
            let restoring = (filter.1.qos > QoS::AtMostOnce).then(|| filter.clone());
            let filters = [replaying(filter, QoS::AtMostOnce)].into_iter().chain(restoring).collect();
            SubscribeRequest { filters, identifier, needs_single_packet: true }
        };
        filters.iter().map(request).collect()
    }
}
