//! The state that all requests share.

use crate::http::caller::SharedTokens;
use crate::http::token::Token;
use crate::model::access::AccessSettings;
use crate::model::{NodeApi, ReloadableSettings};
use crate::state::alert_cache::AlertCache;
use crate::state::alert_history::AlertHistory;
use crate::state::history::History;
use crate::state::local_file::LocalFile;
use crate::state::notifier::Notifications;
use crate::state::outbox::Outbox;
use crate::state::rates::CounterSamples;
use crate::state::traces::PolledTraces;
use arc_swap::ArcSwap;
use axum::Router;
use nightjar_base::Tick;
use nightjar_broker::Handle;
use nightjar_broker::inspect::Time;
use nightjar_telemetry::LogThrottle;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, watch};

/// The maximum number of concurrent queries to other nodes about unknown logins.
const MAX_LOGIN_LOOKUPS: usize = 4;

/// Builds the router for queries from other nodes.
pub(crate) type PeerRouter = fn(Arc<AdminState>) -> Router;

/// State shared by all requests.
pub(crate) struct AdminState {
    pub(crate) handle: Handle,
    pub(crate) node: Arc<dyn NodeApi>,
    pub(crate) settings: ArcSwap<ReloadableSettings>,
    pub(crate) tokens: ArcSwap<SharedTokens>,
    pub(crate) access: ArcSwap<AccessSettings>,
    pub(crate) outbox: Outbox,
    /// Whether the node has received the account changes that it missed while offline, or has timed out waiting for
    /// them.
    pub(crate) has_caught_up: watch::Sender<bool>,
    pub(crate) login_lookup_permits: Semaphore,
    /// The single sign-on tokens that this node has recorded as logins, newest first.
    pub(crate) audited_sign_ons: Mutex<VecDeque<Token>>,
    pub(crate) denials: Mutex<super::denials::Denials>,
    /// Rate-limits the log lines for rejected credentials.
    pub(crate) rejection_throttle: LogThrottle,
    pub(crate) notifications: Mutex<Notifications>,
    pub(crate) notices_file: LocalFile,
    /// Whether alert notifications from an earlier run were found on disk at startup.
    pub(crate) has_earlier_notices: bool,
    pub(crate) counter_samples: Mutex<CounterSamples>,
    pub(crate) history: Mutex<History>,
    pub(crate) alert_cache: Mutex<AlertCache>,
    pub(crate) alert_history: Mutex<AlertHistory>,
    pub(crate) traces: Mutex<PolledTraces>,
    /// When the node started.
    pub(crate) started_at: Time,
    pub(crate) started_tick: Tick,
    /// Whether the admin API listens on a loopback address.
    pub(crate) listens_on_loopback: bool,
    /// The user id of this process.
    pub(crate) uid: u32,
    /// Builds the router for queries from other nodes. It is passed in to avoid a module cycle, because the router's
    /// handlers depend on this state.
    pub(crate) peer_router: PeerRouter,
}

impl AdminState {
    pub(crate) fn new(
        handle: Handle,
        node: Arc<dyn NodeApi>,
        settings: ReloadableSettings,
        access: AccessSettings,
        directory: Option<&Path>,
        listens_on_loopback: bool,
        peer_router: PeerRouter,
    ) -> Self {
        let (since, _) = handle.operator().totals();
        let notices_file = LocalFile::new(directory, "alert-notices.json");
        let notices = notices_file.read().unwrap_or_default();
        Self {
            started_at: handle.now(),
            started_tick: since,
            tokens: ArcSwap::from_pointee(parse_tokens(&settings)),
            settings: ArcSwap::from_pointee(settings),
            access: ArcSwap::from_pointee(access),
            outbox: Outbox::open(LocalFile::new(directory, super::outbox::OUTBOX_FILE_NAME)),
            has_caught_up: watch::Sender::new(false),
            login_lookup_permits: Semaphore::new(MAX_LOGIN_LOOKUPS),
            audited_sign_ons: Mutex::default(),
            denials: Mutex::default(),
            rejection_throttle: LogThrottle::new(Duration::from_secs(1)),
            notifications: Mutex::new(Notifications { notices, ..Notifications::default() }),
            has_earlier_notices: notices_file.exists(),
            notices_file,
            counter_samples: Mutex::default(),
            history: Mutex::default(),
            alert_cache: Mutex::default(),
            alert_history: Mutex::default(),
            traces: Mutex::default(),
            listens_on_loopback,
            uid: nightjar_platform::net::own_uid(),
            peer_router,
            handle,
            node,
        }
    }

    /// Adds an event to the dashboard's charts, to explain a change in the statistics.
    pub(crate) fn add_chart_event(&self, what: String) {
        let node = self.node.cluster().map(|cluster| cluster.name);
        self.history.lock().add_chart_event(self.handle.now(), what, node);
    }

    /// Applies the settings that a reload can change. Changing a token ends the logins and streamed responses that use
    /// it.
    pub(crate) fn update_settings(&self, settings: ReloadableSettings) {
        self.tokens.store(Arc::new(parse_tokens(&settings)));
        self.settings.store(Arc::new(settings));
    }
}

fn parse_tokens(settings: &ReloadableSettings) -> SharedTokens {
    SharedTokens {
        full: settings.token.as_deref().map(Token::new),
        read: settings.read_token.as_deref().map(Token::new),
    }
}
