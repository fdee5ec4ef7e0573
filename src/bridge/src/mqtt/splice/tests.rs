use super::*;
use crate::mqtt::backlog::RemoteBacklog;
use crate::mqtt::memory::{RemoteRetainedHashes, RetainedGaps};
use crate::mqtt::overlap::REPLAY_IDENTIFIER;
use crate::mqtt::retained::RetainedTracker;
use nightjar_broker::{RetainedValue, STAMP_PROPERTY};
use nightjar_mqtt::{
    Ack, Delivery, Message, Packet, PublishParts, decode, decode_publish_from_server, encode, encode_publish, frame,
};

const V5: Version = Version::V5;

fn splice_with_rules(lines: &[&str], remote: RemoteLimits) -> Splice {
    let rules = lines.iter().map(|line| line.parse().expect("a rule")).collect();
    let rules = TopicRules::new(rules).expect("the rules are valid");
    let counts = Arc::new(Counts::new(rules.rules().len()));
    let value = |topic: &str| RetainedValue {
        message: Arc::new(Message::new(topic, &[], b"same")),
        at: Wall(0),
        published: None,
    };
    let lookup = move |topic: &str| (topic == "a").then(|| value(topic));
    let tracker = RetainedTracker::new(Box::new(lookup), 7, RemoteRetainedHashes::default());
    let reconciler = RetainedReconciler::new(tracker, RetainedGaps::default(), false, Tick(0));
    Splice::new(
        Arc::new(rules),
        counts,
        remote,
        LocalLimits { max_packet_bytes: 1_000, supports_retain: true },
        reconciler,
    )
}

fn remote_limits(version: Version) -> RemoteLimits {
    RemoteLimits {
        version,
        max_packet_bytes: 500,
        max_qos: QoS::ExactlyOnce,
        sends_retain: true,
        keeps_newest_value: false,
        max_topic_length: 100,
        max_topic_levels: 8,
        echo_window_ms: None,
    }
}

fn publish_packet(version: Version, topic: &str, qos: QoS, packet_id: u16, payload: &[u8]) -> Vec<u8> {
    let parts = PublishParts { topic: topic.as_bytes(), properties: &[], payload, expiry: None };
    let delivery = Delivery { qos, retain: false, dup: false, packet_id, identifiers: &[], alias: None };
    let mut bytes = Vec::new();
    encode_publish(version, &parts, &delivery, &mut bytes);
    bytes
}

fn ack_packet(kind: PacketType, packet_id: u16, reason: ReasonCode) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_ack(kind, V5, packet_id, reason, &mut bytes);
    bytes
}

/// Describes the packets in `bytes`.
fn describe_packets(mut bytes: &[u8], version: Version) -> Vec<String> {
    let mut all = Vec::new();
    while let Some(frame) = frame::peek(bytes, nightjar_mqtt::MAX_PACKET_SIZE, version).expect("whole packets") {
        let describe_ack = |name: &str, ack: &Ack| {
            let error = if ack.reason.is_error() { format!(" {:?}", ack.reason) } else { String::new() };
            format!("{name} {}{error}", ack.packet_id)
        };
        all.push(match frame.kind {
            PacketType::Publish => {
                let publish = decode_publish_from_server(&frame, version).expect("a message");
                let topic = String::from_utf8_lossy(publish.topic);
                format!("PUBLISH {} q{} {topic}", publish.packet_id, publish.qos as u8)
            }
            _ => match decode(&frame, version).expect("a packet") {
                Packet::PubAck(ack) => describe_ack("PUBACK", &ack),
                Packet::PubRec(ack) => describe_ack("PUBREC", &ack),
                Packet::PubRel(ack) => describe_ack("PUBREL", &ack),
                Packet::PubComp(ack) => describe_ack("PUBCOMP", &ack),
                other => format!("{other:?}"),
            },
        });
        bytes = &bytes[frame.size..];
    }
    all
}

/// Feeds `bytes` from this broker or the remote into `splice`. Returns the packets that this broker and the remote
/// receive.
fn feed_and_describe(splice: &mut Splice, from_local: bool, bytes: &[u8]) -> (Vec<String>, Vec<String>) {
    let mut out = PerBrokerBuffers::default();
    let consumed = if from_local {
        splice.handle_local_input(bytes, &mut out)
    } else {
        splice.handle_remote_input(bytes, &mut out)
    };
    assert_eq!(consumed.expect("spliced"), bytes.len());
    (describe_packets(&out.local, V5), describe_packets(&out.remote, splice.remote_limits.version))
}

#[test]
fn outgoing_messages_and_their_acknowledgements_keep_the_packet_identifier() {
    let mut splice = splice_with_rules(&["a/# both 2 here/ there/"], remote_limits(Version::V311));
    let (local, remote) =
        feed_and_describe(&mut splice, true, &publish_packet(V5, "here/a/x", QoS::ExactlyOnce, 7, b"p"));
    assert_eq!((local, remote), (vec![], vec!["PUBLISH 7 q2 there/a/x".to_owned()]));
    assert_eq!(splice.oldest_unacked_packet_id(), Some(7));
    assert_eq!(
        feed_and_describe(&mut splice, false, &ack_packet(PacketType::PubRec, 7, ReasonCode::Success)).0,
        ["PUBREC 7"]
    );
    assert_eq!(splice.oldest_unacked_packet_id(), None);
    assert_eq!(
        feed_and_describe(&mut splice, true, &ack_packet(PacketType::PubRel, 7, ReasonCode::Success)).1,
        ["PUBREL 7"]
    );
    assert_eq!(
        feed_and_describe(&mut splice, false, &ack_packet(PacketType::PubComp, 7, ReasonCode::Success)).0,
        ["PUBCOMP 7"]
    );
}

#[test]
fn incoming_messages_are_acknowledged_when_this_broker_has_them() {
    let mut splice = splice_with_rules(&["a/# both 2 here/ there/"], remote_limits(V5));
    let (local, remote) =
        feed_and_describe(&mut splice, false, &publish_packet(V5, "there/a/x", QoS::AtLeastOnce, 9, b"p"));
    assert_eq!((local, remote), (vec!["PUBLISH 9 q1 here/a/x".to_owned()], vec![]));
    // The remote does not need to know that the message has no subscriber here.
    let none = ack_packet(PacketType::PubAck, 9, ReasonCode::NoMatchingSubscribers);
    assert_eq!(feed_and_describe(&mut splice, true, &none).1, ["PUBACK 9"]);
}

#[test]
fn a_downgraded_qos2_message_completes_the_qos2_exchange_here() {
    let mut splice = splice_with_rules(&["# out 2"], RemoteLimits { max_qos: QoS::AtLeastOnce, ..remote_limits(V5) });
    assert_eq!(
        feed_and_describe(&mut splice, true, &publish_packet(V5, "a", QoS::ExactlyOnce, 7, b"")).1,
        ["PUBLISH 7 q1 a"]
    );
    assert_eq!(
        feed_and_describe(&mut splice, false, &ack_packet(PacketType::PubAck, 7, ReasonCode::Success)).0,
        ["PUBREC 7"]
    );
    let (local, remote) = feed_and_describe(&mut splice, true, &ack_packet(PacketType::PubRel, 7, ReasonCode::Success));
    assert_eq!((local, remote), (vec!["PUBCOMP 7".to_owned()], vec![]));
}

#[test]
fn a_remote_that_answers_qos2_with_puback_gets_qos1() {
    let mut splice = splice_with_rules(&["# out 2"], remote_limits(Version::V311));
    assert_eq!(
        feed_and_describe(&mut splice, true, &publish_packet(V5, "a", QoS::ExactlyOnce, 7, b"")).1,
        ["PUBLISH 7 q2 a"]
    );
    assert_eq!(
        feed_and_describe(&mut splice, false, &ack_packet(PacketType::PubAck, 7, ReasonCode::Success)).0,
        ["PUBREC 7"]
    );
    assert!(matches!(splice.events[..], [SpliceEvent::Qos2Unsupported]));
    let (local, remote) = feed_and_describe(&mut splice, true, &ack_packet(PacketType::PubRel, 7, ReasonCode::Success));
    assert_eq!((local, remote), (vec!["PUBCOMP 7".to_owned()], vec![]));
    assert_eq!(
        feed_and_describe(&mut splice, true, &publish_packet(V5, "a", QoS::ExactlyOnce, 8, b"")).1,
        ["PUBLISH 8 q1 a"]
    );
}

#[test]
fn a_scheduled_dead_letter_applies_only_to_the_first_message() {
    for (first, wanted) in [(7, vec![]), (6, vec!["PUBLISH 6 q2 a".to_owned()])] {
        let mut splice = splice_with_rules(&["# out 2"], remote_limits(Version::V311));
        splice.schedule_dead_letter(7, DeadLetterReason::CausedDisconnect);
        assert_eq!(
            feed_and_describe(&mut splice, true, &publish_packet(V5, "a", QoS::ExactlyOnce, first, b"")).1,
            wanted
        );
        assert_eq!(
            feed_and_describe(&mut splice, true, &publish_packet(V5, "a", QoS::ExactlyOnce, 7, b"")).1,
            ["PUBLISH 7 q2 a"]
        );
    }
}

/// A QoS 2 PUBLISH with the DUP flag.
fn duplicate_publish_packet(topic: &str, packet_id: u16) -> Vec<u8> {
    let mut bytes = publish_packet(V5, topic, QoS::ExactlyOnce, packet_id, b"");
    bytes[0] |= 8;
    bytes
}

#[test]
fn the_identifier_of_an_abandoned_message_is_released_at_the_remote() {
    let mut splice = splice_with_rules(&["x out 2"], remote_limits(V5));
    assert_eq!(
        feed_and_describe(&mut splice, true, &publish_packet(V5, "a", QoS::ExactlyOnce, 3, b"")).1,
        [""; 0],
        "the message was never sent"
    );
    let (local, remote) = feed_and_describe(&mut splice, true, &duplicate_publish_packet("a", 4));
    assert_eq!((local, remote), (vec![], vec!["PUBREL 4".to_owned()]));
    assert!(matches!(splice.events.pop(), Some(SpliceEvent::DeadLetter { packet_id: 4, .. })));
    assert_eq!(
        feed_and_describe(&mut splice, false, &ack_packet(PacketType::PubComp, 4, ReasonCode::Success)).0,
        [""; 0]
    );
}

#[test]
fn in_another_session_each_identifier_is_released_before_its_first_use() {
    let mut splice = splice_with_rules(&["# out 2"], remote_limits(V5));
    splice.stale_packet_ids.mark_uncertain(1);
    for wanted in [&["PUBREL 3", "PUBLISH 3 q2 a"][..], &["PUBLISH 3 q2 a"]] {
        assert_eq!(feed_and_describe(&mut splice, true, &duplicate_publish_packet("a", 3)).1, wanted);
    }
    assert_eq!(
        feed_and_describe(&mut splice, false, &ack_packet(PacketType::PubComp, 3, ReasonCode::Success)).0,
        [""; 0]
    );
    assert_eq!(
        feed_and_describe(&mut splice, false, &ack_packet(PacketType::PubComp, 3, ReasonCode::Success)).0,
        ["PUBCOMP 3"]
    );
}

#[test]
fn a_suspect_is_held_back_with_its_topic_while_another_message_is_offered() {
    let message = |topic, packet_id| publish_packet(V5, topic, QoS::AtLeastOnce, packet_id, b"");
    let puback = ack_packet(PacketType::PubAck, 5, ReasonCode::Success);
    let mut splice = splice_with_rules(&["# out 2"], remote_limits(V5));
    splice.suspect_trial = Some(SuspectTrial::new(3, HashSet::new()));
    let bytes = [message("a", 3), message("a", 4), message("b", 5), message("c", 6)].concat();
    assert_eq!(feed_and_describe(&mut splice, true, &bytes).1, ["PUBLISH 5 q1 b"]);
    feed_and_describe(&mut splice, false, &puback);
    assert!(splice.suspect_trial.as_ref().is_some_and(|trial| trial.is_accepted));
    // If there is no other topic, a later message of the same topic is used.
    splice.suspect_trial = Some(SuspectTrial::new(3, HashSet::new()));
    assert_eq!(feed_and_describe(&mut splice, true, &[message("a", 3), message("a", 5)].concat()).1, [""; 0]);
    let mut out = PerBrokerBuffers::default();
    splice.send_fallback_test_message(&mut out).expect("spliced");
    assert_eq!(describe_packets(&out.remote, V5), ["PUBLISH 5 q1 a"]);
    feed_and_describe(&mut splice, false, &puback);
    assert!(splice.suspect_trial.as_ref().is_some_and(|trial| trial.is_accepted));
}

#[test]
fn replayed_values_are_forwarded_only_if_they_differ() {
    let mut splice = splice_with_rules(&["a in 1"], remote_limits(V5));
    let mut replayed = |payload: &[u8], identifiers: &[u32]| {
        let mut properties = Vec::new();
        nightjar_mqtt::property::append_user(STAMP_PROPERTY, "1/2/3/4", &mut properties);
        let parts = PublishParts { topic: b"a", properties: &properties, payload, expiry: None };
        let delivery =
            Delivery { qos: QoS::AtMostOnce, retain: true, dup: false, packet_id: 0, identifiers, alias: None };
        let (mut bytes, mut out) = (Vec::new(), PerBrokerBuffers::default());
        encode_publish(V5, &parts, &delivery, &mut bytes);
        splice.handle_remote_input(&bytes, &mut out).expect("spliced");
        let is_stamped = out.local.windows(7).any(|part| part == b"1/2/3/4");
        (!out.local.is_empty(), is_stamped)
    };
    assert_eq!(replayed(b"same", &[REPLAY_IDENTIFIER]), (false, false));
    assert_eq!(replayed(b"other", &[REPLAY_IDENTIFIER]), (true, false));
    assert_eq!(replayed(b"other", &[REPLAY_IDENTIFIER]), (false, false), "the value is pending");
    assert_eq!(replayed(b"same", &[]), (true, true), "a message that was just published");
    assert_eq!(replayed(b"older", &[REPLAY_IDENTIFIER]), (false, false), "the live message has overtaken the replay");
}

#[test]
fn messages_published_just_after_connecting_keep_their_retain_flag() {
    for version in [V5, Version::V311] {
        let mut splice = splice_with_rules(&["kept in 1", "dropped in 1 retain=drop"], remote_limits(version));
        if version != V5 {
            // These messages could be mistaken for the retained messages that the first SUBSCRIBE replays.
            splice.reconciler.unmarked_replays.expect_replay_of(["#".to_owned()].iter());
        }
        for payload in [&b"m1"[..], b"", b"m2"] {
            for (topic, keeps) in [("kept", true), ("dropped", false)] {
                let parts = PublishParts { topic: topic.as_bytes(), properties: &[], payload, expiry: None };
                let delivery = Delivery {
                    qos: QoS::AtLeastOnce,
                    retain: true,
                    dup: false,
                    packet_id: 1,
                    identifiers: &[],
                    alias: None,
                };
                let (mut bytes, mut out) = (Vec::new(), PerBrokerBuffers::default());
                encode_publish(version, &parts, &delivery, &mut bytes);
                splice.handle_remote_input(&bytes, &mut out).expect("spliced");
                assert_eq!(out.local.first().map(|first| first & 1 == 1), Some(keeps), "{version:?} {payload:?}");
            }
        }
    }
}

#[test]
fn limits_of_topics_do_not_count_the_prefix_of_basic_ingest() {
    let mut splice =
        splice_with_rules(&["1/2/3/4/5/6/7/8 out 1 \"\" $aws/rules/ingest/", "# out 1"], remote_limits(V5));
    assert_eq!(
        feed_and_describe(&mut splice, true, &publish_packet(V5, "1/2/3/4/5/6/7/8", QoS::AtLeastOnce, 1, b"")).1.len(),
        1
    );
    assert_eq!(
        feed_and_describe(&mut splice, true, &publish_packet(V5, "1/2/3/4/5/6/7/8/9", QoS::AtLeastOnce, 2, b""))
            .1
            .len(),
        0
    );
}

#[test]
fn messages_that_cannot_be_sent_become_dead_letters() {
    let mut splice = splice_with_rules(&["# out 2"], remote_limits(V5));
    let mut bytes = publish_packet(V5, "a", QoS::ExactlyOnce, 1, &[0; 600]);
    bytes.extend(publish_packet(V5, "1/2/3/4/5/6/7/8/9", QoS::AtLeastOnce, 2, b""));
    bytes.extend(publish_packet(V5, "b", QoS::AtLeastOnce, 3, b"kept"));
    let (local, remote) = feed_and_describe(&mut splice, true, &bytes);
    assert_eq!((local, remote), (vec![], vec!["PUBLISH 3 q1 b".to_owned()]));
    let refused = ack_packet(PacketType::PubAck, 3, ReasonCode::NotAuthorized);
    feed_and_describe(&mut splice, false, &refused);
    assert_eq!(splice.events.len(), 2, "the remote may be at fault");
    feed_and_describe(&mut splice, true, &publish_packet(V5, "c", QoS::AtLeastOnce, 4, b""));
    feed_and_describe(&mut splice, false, &ack_packet(PacketType::PubAck, 4, ReasonCode::Success));
    let events = std::mem::take(&mut splice.events);
    let [large, deep, refused] = &events[..] else { panic!("{events:?}") };
    assert!(matches!(
        large,
        SpliceEvent::DeadLetter { packet_id: 1, why: DeadLetterReason::TooLarge, message: Some(_), .. }
    ));
    assert!(matches!(deep, SpliceEvent::DeadLetter { packet_id: 2, why: DeadLetterReason::TooLarge, .. }));
    // The refused message is still in the queue, so the event does not carry it.
    assert!(matches!(
        refused,
        SpliceEvent::DeadLetter { packet_id: 3, why: DeadLetterReason::Refused(_), message: None, .. }
    ));
    let mut out = PerBrokerBuffers::default();
    Splice::ack_dropped(1, QoS::ExactlyOnce, &mut out);
    Splice::ack_dropped(3, QoS::AtLeastOnce, &mut out);
    assert_eq!(describe_packets(&out.local, V5), ["PUBREC 1 UnspecifiedError", "PUBACK 3"]);
    assert_eq!(splice.counts.dead_letters(), 3);
}

#[test]
fn a_temporarily_refused_message_stays_in_the_queue_and_delays_only_its_topic() {
    let mut splice = splice_with_rules(&["# out 2"], remote_limits(V5));
    splice.pacer = TopicPacer::new(&nightjar_config::Bridge::default());
    feed_and_describe(&mut splice, true, &publish_packet(V5, "a", QoS::AtLeastOnce, 3, b""));
    assert_eq!(
        feed_and_describe(&mut splice, false, &ack_packet(PacketType::PubAck, 3, ReasonCode::QuotaExceeded)).0,
        [""; 0]
    );
    let later =
        [publish_packet(V5, "a", QoS::AtLeastOnce, 4, b""), publish_packet(V5, "b", QoS::AtLeastOnce, 5, b"")].concat();
    assert_eq!(feed_and_describe(&mut splice, true, &later).1, ["PUBLISH 5 q1 b"]);
    assert_eq!(splice.take_delayed_message(), None);
    splice.now = splice.next_delayed_at().expect("a retry is scheduled");
    let (mut stored, mut out) = (Message::new("a", &[], b""), PerBrokerBuffers::default());
    stored.qos = QoS::AtLeastOnce;
    let due = splice.take_delayed_message().expect("the retry is due");
    splice.send_delayed_message(due, &stored, &mut out).expect("spliced");
    assert_eq!(describe_packets(&out.remote, V5), ["PUBLISH 3 q1 a"]);
    assert_eq!(
        feed_and_describe(&mut splice, false, &ack_packet(PacketType::PubAck, 3, ReasonCode::Success)).0,
        ["PUBACK 3"]
    );
    // The next message has expired while it waited.
    stored.expires = Some(Wall(0));
    let (due, mut out) = (splice.take_delayed_message().expect("the retry is due"), PerBrokerBuffers::default());
    splice.send_delayed_message(due, &stored, &mut out).expect("spliced");
    assert_eq!((describe_packets(&out.local, V5), splice.next_delayed_at()), (vec![], None));
    assert!(matches!(splice.events.pop(), Some(SpliceEvent::DeadLetter { why: DeadLetterReason::Expired, .. })));
}

#[test]
fn a_dropped_message_is_acknowledged_after_the_earlier_ones() {
    for (qos, kind, name) in
        [(QoS::AtLeastOnce, PacketType::PubAck, "PUBACK"), (QoS::ExactlyOnce, PacketType::PubRec, "PUBREC")]
    {
        let mut splice = splice_with_rules(&["a in 2"], remote_limits(V5));
        let messages = [("a", 0), ("a", 2_000), ("no rule", 0), ("a", 200_000), ("a", 0)].into_iter().zip(1..);
        let bytes: Vec<u8> =
            messages.flat_map(|((topic, size), id)| publish_packet(V5, topic, qos, id, &vec![0; size])).collect();
        assert_eq!(feed_and_describe(&mut splice, false, &bytes).1, [""; 0]);
        let mut out = PerBrokerBuffers::default();
        splice.ack_unmatched(3, qos, &mut out);
        assert!(out.remote.is_empty());
        assert_eq!(
            feed_and_describe(&mut splice, true, &ack_packet(kind, 1, ReasonCode::Success)).1,
            [1, 2, 3, 4].map(|id| format!("{name} {id}"))
        );
        assert_eq!(
            feed_and_describe(&mut splice, true, &ack_packet(kind, 5, ReasonCode::Success)).1,
            [format!("{name} 5")]
        );
    }
}

#[test]
fn a_message_that_this_broker_keeps_refusing_is_eventually_dropped() {
    let mut splice = splice_with_rules(&["# both 2"], remote_limits(V5));
    for connection in 1..=7 {
        splice.refusals.clear_held_refusal();
        for packet_id in [3, 4] {
            feed_and_describe(&mut splice, false, &publish_packet(V5, "a", QoS::AtLeastOnce, packet_id, b""));
        }
        let mut answers = ack_packet(PacketType::PubAck, 3, ReasonCode::QuotaExceeded);
        answers.extend(ack_packet(PacketType::PubAck, 4, ReasonCode::Success));
        let consumed = splice.handle_local_input(&answers, &mut PerBrokerBuffers::default());
        assert_eq!(consumed.is_ok(), connection == 7, "{connection}: {consumed:?}");
    }
    assert!(matches!(splice.events[..], [SpliceEvent::Rejected { .. }]), "{:?}", splice.events);
}

#[test]
fn the_old_session_completes_its_exchanges_and_gets_no_new_messages() {
    let mut splice = splice_with_rules(&["# both 2"], remote_limits(V5));
    (splice.session_drain, splice.reconciler.backlog) =
        (Some(SessionDrain::default()), RemoteBacklog::new(true, Tick(0)));
    let can_end_old_session = |splice: &mut Splice| {
        splice.reconciler.backlog.record_ping_sent(Tick(2_000));
        splice.reconciler.backlog.record_ping_answered();
        splice.can_end_old_session(false, Tick(2_000), 60_000)
    };
    assert!(!can_end_old_session(&mut splice), "this broker has not yet sent what was in flight");
    let bytes = [
        duplicate_publish_packet("a", 3),
        publish_packet(V5, "a", QoS::ExactlyOnce, 4, b""),
        duplicate_publish_packet("a", 5),
    ]
    .concat();
    assert_eq!(feed_and_describe(&mut splice, true, &bytes).1, ["PUBLISH 3 q2 a"]);
    for (from_local, kind) in [(false, PacketType::PubRec), (true, PacketType::PubRel), (false, PacketType::PubComp)] {
        assert!(!can_end_old_session(&mut splice), "before {kind:?}");
        feed_and_describe(&mut splice, from_local, &ack_packet(kind, 3, ReasonCode::Success));
    }
    assert!(can_end_old_session(&mut splice));
    feed_and_describe(&mut splice, false, &publish_packet(V5, "a", QoS::ExactlyOnce, 9, b""));
    for (from_local, kind) in [(true, PacketType::PubRec), (false, PacketType::PubRel), (true, PacketType::PubComp)] {
        assert!(!can_end_old_session(&mut splice), "before {kind:?}");
        feed_and_describe(&mut splice, from_local, &ack_packet(kind, 9, ReasonCode::Success));
    }
    assert!(can_end_old_session(&mut splice));
}

#[test]
fn messages_above_the_rate_limit_wait() {
    let mut splice = splice_with_rules(&["# out 1"], remote_limits(V5));
    splice.rate_limit = SendRateLimit::new(10, 0);
    let mut bytes = publish_packet(V5, "a", QoS::AtLeastOnce, 1, b"");
    let packet_size = bytes.len();
    bytes.extend(publish_packet(V5, "a", QoS::AtLeastOnce, 2, b""));
    bytes.extend(publish_packet(V5, "a", QoS::AtLeastOnce, 3, b""));
    let mut out = PerBrokerBuffers::default();
    assert_eq!(splice.handle_local_input(&bytes, &mut out).expect("spliced"), 2 * packet_size);
    assert_eq!(splice.handle_local_input(&bytes[2 * packet_size..], &mut out).expect("spliced"), 0);
    splice.now = splice.paused_until.expect("a time to wait for");
    // The third message is sent after the pause.
    assert_eq!(splice.handle_local_input(&bytes[2 * packet_size..], &mut out).expect("spliced"), packet_size);
    assert_eq!(splice.paused_until, None);
    assert_eq!(splice.in_flight_count(), 3);
}

#[test]
fn a_temporary_local_refusal_is_not_acknowledged_to_the_remote() {
    let mut splice = splice_with_rules(&["# in 2"], remote_limits(V5));
    feed_and_describe(&mut splice, false, &publish_packet(V5, "a", QoS::AtLeastOnce, 3, b""));
    let mut out = PerBrokerBuffers::default();
    let full = ack_packet(PacketType::PubAck, 3, ReasonCode::QuotaExceeded);
    assert!(matches!(splice.handle_local_input(&full, &mut out), Err(SpliceError::LocalBusy(_))));
    assert!(out.remote.is_empty());
    splice.ack_order = PendingAckQueue::default();
    let denied = ack_packet(PacketType::PubRec, 4, ReasonCode::NotAuthorized);
    assert_eq!(feed_and_describe(&mut splice, true, &denied).1, ["PUBREC 4"]);
}

#[test]
fn messages_without_a_rule_are_not_forwarded() {
    let mut splice = splice_with_rules(&["x out 2"], remote_limits(V5));
    assert_eq!(
        feed_and_describe(&mut splice, true, &publish_packet(V5, "a", QoS::AtLeastOnce, 3, b"")),
        (vec![], vec![])
    );
    assert!(matches!(splice.events.pop(), Some(SpliceEvent::DeadLetter { why: DeadLetterReason::Unmatched, .. })));
    assert_eq!(
        feed_and_describe(&mut splice, false, &publish_packet(V5, "a", QoS::ExactlyOnce, 4, b"")),
        (vec![], vec![])
    );
    assert!(matches!(splice.events.pop(), Some(SpliceEvent::Unmatched { packet_id: 4, .. })));
    let mut out = PerBrokerBuffers::default();
    splice.ack_unmatched(4, QoS::ExactlyOnce, &mut out);
    assert_eq!(out.remote, ack_packet(PacketType::PubRec, 4, ReasonCode::Success));
    assert_eq!(
        feed_and_describe(&mut splice, false, &ack_packet(PacketType::PubRel, 4, ReasonCode::Success)).0,
        ["PUBREL 4"]
    );
    let unknown = ack_packet(PacketType::PubComp, 4, ReasonCode::PacketIdentifierNotFound);
    assert_eq!(feed_and_describe(&mut splice, true, &unknown).1, ["PUBCOMP 4"]);
    assert_eq!(splice.counts.unmatched.get(), 2);
    assert!(splice.events.is_empty(), "there are no further events");
}

#[test]
fn a_remote_that_publishes_to_a_wildcard_is_disconnected() {
    for version in [Version::V311, V5] {
        let mut splice = splice_with_rules(&["# both 2"], remote_limits(version));
        let bytes = publish_packet(version, "++++++", QoS::AtLeastOnce, 4, b"3");
        assert!(
            matches!(splice.handle_remote_input(&bytes, &mut PerBrokerBuffers::default()), Err(SpliceError::Remote(_))),
            "{version:?}"
        );
    }
}

#[test]
fn identifiers_of_a_lost_remote_session_are_released_locally() {
    let mut splice = splice_with_rules(&["# in 2"], remote_limits(V5));
    let mut out = PerBrokerBuffers::default();
    splice.release_inbound_packet_ids(&[5, 6], &mut out);
    assert_eq!(describe_packets(&out.local, V5), ["PUBREL 5", "PUBREL 6"]);
    let (_, remote) = feed_and_describe(&mut splice, true, &ack_packet(PacketType::PubComp, 5, ReasonCode::Success));
    assert_eq!(remote, [""; 0]);
    assert_eq!(
        feed_and_describe(&mut splice, true, &ack_packet(PacketType::PubComp, 5, ReasonCode::Success)).1,
        ["PUBCOMP 5"]
    );
}

#[test]
fn an_oversized_packet_is_skipped_without_buffering() {
    let mut splice = splice_with_rules(&["# in 2"], remote_limits(Version::V311));
    let mut bytes = publish_packet(Version::V311, "big", QoS::AtLeastOnce, 8, &vec![0; 1_000_000]);
    bytes.extend(publish_packet(Version::V311, "small", QoS::AtLeastOnce, 9, b""));
    let mut out = PerBrokerBuffers::default();
    let (mut buffered, mut max_buffered) = (Vec::new(), 0);
    for piece in bytes.chunks(10_000) {
        buffered.extend_from_slice(piece);
        let consumed = splice.handle_remote_input(&buffered, &mut out).expect("spliced");
        buffered.drain(..consumed);
        max_buffered = max_buffered.max(buffered.len());
    }
    assert_eq!((buffered.len(), max_buffered), (0, 0), "the packet is not buffered");
    assert_eq!(describe_packets(&out.remote, Version::V311), ["PUBACK 8"]);
    assert_eq!(describe_packets(&out.local, V5), ["PUBLISH 9 q1 small"]);
    assert!(matches!(&splice.events[..], [SpliceEvent::Rejected { topic, .. }] if topic == "big"));
}

#[test]
fn client_packets_from_the_remote_are_an_error() {
    let mut splice = splice_with_rules(&["# in 2"], remote_limits(V5));
    let mut bytes = Vec::new();
    encode(&Packet::PingReq, V5, &mut bytes);
    assert!(matches!(
        splice.handle_remote_input(&bytes, &mut PerBrokerBuffers::default()),
        Err(SpliceError::UnexpectedPacket(PacketType::PingReq))
    ));
    // A packet of 200 MB that is not a PUBLISH.
    let packet = [0x40, 0x80, 0x84, 0xaf, 0x5f];
    assert!(matches!(
        splice.handle_remote_input(&packet, &mut PerBrokerBuffers::default()),
        Err(SpliceError::UnexpectedPacket(PacketType::PubAck))
    ));
}

#[test]
fn a_message_sent_back_by_the_remote_is_dropped() {
    let mut splice =
        splice_with_rules(&["# both 1"], RemoteLimits { echo_window_ms: Some(1_000), ..remote_limits(Version::V311) });
    feed_and_describe(&mut splice, true, &publish_packet(V5, "a", QoS::AtLeastOnce, 3, b"x"));
    let (local, remote) =
        feed_and_describe(&mut splice, false, &publish_packet(Version::V311, "a", QoS::AtLeastOnce, 1, b"x"));
    assert_eq!((local, remote), (vec![], vec!["PUBACK 1".to_owned()]));
    assert_eq!(
        feed_and_describe(&mut splice, false, &publish_packet(Version::V311, "a", QoS::AtLeastOnce, 2, b"x")).0,
        ["PUBLISH 2 q1 a"]
    );
}

#[test]
fn response_topics_are_renamed_for_the_other_side() {
    let mut splice = splice_with_rules(&["ask out 1 \"\" hub/", "answer/# in 1 here/ hub/"], remote_limits(V5));
    let mut properties = vec![8, 0, 13];
    properties.extend(b"here/answer/7");
    properties.extend([9, 0, 1, 5]);
    let parts = PublishParts { topic: b"ask", properties: &properties, payload: b"?", expiry: Some(9) };
    let delivery =
        Delivery { qos: QoS::AtLeastOnce, retain: false, dup: false, packet_id: 3, identifiers: &[], alias: None };
    let (mut bytes, mut out) = (Vec::new(), PerBrokerBuffers::default());
    encode_publish(V5, &parts, &delivery, &mut bytes);
    splice.handle_local_input(&bytes, &mut out).expect("spliced");
    let frame = frame::peek(&out.remote, 1_000, V5).expect("well-formed").expect("whole");
    let publish = decode_publish_from_server(&frame, V5).expect("a message");
    assert_eq!(publish.properties.response_topic, Some("hub/answer/7"));
    assert_eq!((publish.properties.message_expiry, publish.properties.identifiers), (Some(9), 0));
    assert!(publish.properties.raw.windows(4).any(|part| part == [9, 0, 1, 5]), "the correlation data");
}
