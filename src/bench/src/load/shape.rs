//! The topology of publishers and subscribers. Each publisher has its own topic.

#[derive(Clone, Copy)]
pub(crate) enum Topology {
    /// Each publisher has one subscriber.
    Pairs,
    /// Like `Pairs`, with an additional subscriber of `#`.
    Dashboard,
    /// One subscriber receives all messages through a wildcard filter.
    FanIn,
    /// All subscribers receive the messages of a single publisher.
    FanOut { subscribers: u32 },
    /// Each message goes to one member of a shared subscription.
    Shared { members: u32 },
}

pub(super) fn publisher_topic(publisher: u32) -> String {
    format!("bench/{publisher}/data")
}

impl Topology {
    pub(super) fn subscriber_count(self, publishers: u32) -> u32 {
        match self {
            Self::Pairs => publishers,
            Self::Dashboard => publishers + 1,
            Self::FanIn => 1,
            Self::FanOut { subscribers } | Self::Shared { members: subscribers } => subscribers,
        }
    }

    pub(super) fn subscriber_filter(self, publishers: u32, subscriber: u32) -> String {
        match self {
            Self::Dashboard if subscriber == publishers => "#".to_owned(),
            Self::Pairs | Self::Dashboard => publisher_topic(subscriber),
            Self::FanIn => "bench/+/data".to_owned(),
            Self::FanOut { .. } => publisher_topic(0),
            Self::Shared { .. } => "$share/group/bench/+/data".to_owned(),
        }
    }

    /// The number of deliveries per message.
    pub(super) fn deliveries_per_message(self) -> u64 {
        match self {
            Self::Pairs | Self::FanIn | Self::Shared { .. } => 1,
            Self::Dashboard => 2,
            Self::FanOut { subscribers } => subscribers.into(),
        }
    }

    /// Returns the two indexes under which [`Ledger`](super::ledger::Ledger) records a delivery: the stream, which is
    /// checked for missing messages, and the lane, which is checked for order. Returns `None` if the message is not for
    /// this subscriber.
    pub(super) fn stream_and_lane(self, publishers: u32, publisher: u32, subscriber: u32) -> Option<(u32, u32)> {
        let stream = match self {
            Self::Dashboard if subscriber == publishers => publishers + publisher,
            Self::Pairs | Self::Dashboard => (subscriber == publisher).then_some(publisher)?,
            Self::FanIn => publisher,
            Self::FanOut { .. } => subscriber,
            Self::Shared { .. } => return Some((publisher, subscriber * publishers + publisher)),
        };
        Some((stream, stream))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn each_copy_of_a_message_has_its_own_stream() {
        let (fan_out, shared) = (Topology::FanOut { subscribers: 4 }, Topology::Shared { members: 4 });
        for (shape, publishers) in
            [(Topology::Pairs, 3), (Topology::Dashboard, 3), (Topology::FanIn, 3), (fan_out, 1), (shared, 3)]
        {
            let routes =
                (0..publishers).flat_map(|from| (0..shape.subscriber_count(publishers)).map(move |to| (from, to)));
            let (streams, lanes): (BTreeSet<_>, Vec<_>) =
                routes.filter_map(|(from, to)| shape.stream_and_lane(publishers, from, to)).unzip();
            assert_eq!(streams.len() as u64, u64::from(publishers) * shape.deliveries_per_message());
            assert_eq!(lanes.iter().collect::<BTreeSet<_>>().len(), lanes.len());
        }
    }

    #[test]
    fn a_message_for_another_pair_has_no_stream() {
        assert_eq!(Topology::Pairs.stream_and_lane(3, 0, 1), None);
    }
}
