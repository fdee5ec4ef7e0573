//! Sends the backlog of a bridge at its catch-up rate. The rules are in [`crate::core::outbound::pace`].
//!
//! The broker applies the rate while it reads the queue. One mechanism thus covers this broker's MQTT bridges, its sinks,
//! and the bridges with which other brokers connect to it.

use crate::Broker;
use crate::bridging::BridgingHandle;
use crate::bridging::loops::is_nightjar_bridge;
use crate::core::deliver::backlog;
use crate::core::outbound::client::ClientHandle;
use crate::core::outbound::client_kind::ClientKind;
use crate::core::outbound::pace::Pace;
use crate::core::outbound::send_state::CatchUp;
use crate::core::outbound::subscriber::Subscriber;
use nightjar_base::Owner;
use nightjar_mqtt::Connect;
use nightjar_platform::task;
use nightjar_shard::Session;
use nightjar_telemetry::escape;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Notify;

/// How long a queue waits when it has used up its allowance.
pub(crate) const PACE_INTERVAL: Duration = Duration::from_millis(10);
/// A shorter catch-up is not logged.
const MIN_LOGGED_SECONDS: u64 = 10;

/// How one of this broker's bridges sends its backlog.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CatchUpStatus {
    /// The current catch-up rate in messages per second, or 0 for unlimited.
    pub rate: u64,
    /// The number of messages that the remote has dropped during catch-ups. It returns to 0 an hour after the last
    /// catch-up, or when the configured rate changes.
    pub remote_dropped: u64,
}

/// Starts pacing the queue of a new connection, if the connection is a bridge that may need it.
pub(crate) fn start(broker: &Arc<Broker>, client: &Arc<ClientHandle>, subscriber: &Subscriber, connect: &Connect) {
    let Some((shard, session)) = subscriber.session else {
        if !connect.clean_start && client.kind.is_bridge() && !is_nightjar_bridge(connect) {
            tracing::warn!(
                client = %escape(&client.client_id),
                "the bridge requests no session expiry interval, so nothing is queued for it during an outage: set an \
                 interval, or use MQTT 3.1.1"
            );
        }
        return;
    };
    let listener = &client.info.ingress.listener;
    let (pace, setting) = if client.kind.is_own_bridge() {
        (Arc::clone(&subscriber.bridge_queue_policy_or_default().pace), "the bridge's catch_up_rate")
    } else if client.kind.is_bridge() && !is_nightjar_bridge(connect) {
        broker.size_searches.resume(client);
        (Arc::default(), "session.bridge_catch_up_rate")
    } else {
        return;
    };
    let messages = broker.store.lock(shard).session(session).map_or(0, Session::queued);
    pace.lock().start(listener.limits().catch_up_rate, messages, broker.clock.tick());
    let rate = pace.lock().rate();
    // Without a rate, the pace only reacts to the drops of a remote. Sinks and Nightjar brokers report none.
    if rate == 0 && (client.kind == ClientKind::Sink || is_nightjar_bridge(connect)) {
        return;
    }
    if let Some(seconds @ MIN_LOGGED_SECONDS..) = messages.checked_div(rate) {
        let client = escape(&client.client_id);
        tracing::info!(%client, messages, rate, seconds, "sending a backlog: to go faster, raise {setting}");
    }
    let on_blocked = Arc::<Notify>::default();
    let resume = run(Arc::clone(broker), Arc::downgrade(client), Arc::clone(&pace), Arc::clone(&on_blocked));
    let catch_up = CatchUp { pace, clock: broker.clock.clone(), on_blocked, _task: task::spawn_owned(resume) };
    client.lock().catch_up = Some(Box::new(catch_up));
}

/// Resumes the client's queue whenever it waits for its pace.
async fn run(broker: Arc<Broker>, client: Weak<ClientHandle>, pace: Arc<Mutex<Pace>>, on_blocked: Arc<Notify>) {
    loop {
        on_blocked.notified().await;
        task::sleep(PACE_INTERVAL).await;
        let Some(client) = client.upgrade() else { return };
        pace.lock().set_rate(client.info.ingress.listener.limits().catch_up_rate);
        client.lock().resume_paced_queue();
        backlog::read_next_page(&broker, &client);
    }
}

impl BridgingHandle {
    fn pace_of_bridge(&self, name: &str) -> Option<Arc<Mutex<Pace>>> {
        let (shard, session) = self.queue_id(&Owner::Bridge(name).client_id())?;
        Some(Arc::clone(&self.broker.routes.subscriber(shard, session)?.bridge_queue_policy()?.pace))
    }

    /// How the bridge `name` sends its backlog. Only the node that runs the bridge knows this.
    #[must_use]
    pub fn catch_up_status(&self, name: &str) -> Option<CatchUpStatus> {
        let pace = self.pace_of_bridge(name)?;
        let mut pace = pace.lock();
        Some(CatchUpStatus { remote_dropped: pace.remote_dropped(self.broker.clock.tick()), rate: pace.rate() })
    }

    /// Records that the remote of a bridge has dropped messages, and slows a catch-up that may have caused that.
    pub fn record_remote_drops(&self, bridge: &str, dropped: u64) {
        let Some(pace) = self.pace_of_bridge(bridge) else { return };
        if pace.lock().record_remote_drops(dropped, self.broker.clock.tick()) {
            let rate = pace.lock().rate();
            tracing::warn!(
                bridge,
                dropped,
                rate,
                "the remote dropped messages during a catch-up, so the rate has changed: raise its max_queued_messages"
            );
        }
    }
}
