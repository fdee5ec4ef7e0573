//! The traits of release 5e8adba with their original methods. A new method without a default would break implementors.
#![allow(dead_code, reason = "that it compiles is the check")]

use futures_util::future;
use nightjar::admin::{BridgeChange, BridgeChangeError, BridgeStatus, ListenerStatus, MappedTopic, NodeApi, Reloaded};
use nightjar::bridge::BridgeHost;
use nightjar::broker::{AdoptedSocket, BoxFuture, ClusterCounts, ClusterHandle, ClusterRoutes, Forwarded, Listener};
use nightjar::cluster::{ClusterCommand, CommandError, Status};
use nightjar::store::StateMachine;
use nightjar_base::{Change, ClientId, IncarnationId, ShardId, Tables, TablesError};
use nightjar_policy::Rights;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

enum UserType {}

/// Compiles only if the trait needs no other methods.
macro_rules! assert_required_methods {
    ($($name:ident { $(fn $method:ident $(<$life:lifetime>)? ($($argument:ty),*) $(-> $result:ty)?;)* })*) => {
        $(impl $name for UserType {
            $(fn $method $(<$life>)? (&$($life)? self, $(_: $argument),*) $(-> $result)? { match *self {} })*
        })*
    };
}

assert_required_methods! {
    BridgeHost {
        fn adopt(UnixStream, &Arc<Listener>);
        fn runs_bridge(&str) -> Option<bool>;
    }
    NodeApi {
        fn reload() -> Result<Reloaded, Vec<String>>;
        fn effective_config() -> String;
        fn log_level() -> &'static str;
        fn set_log_level(&str) -> bool;
        fn rights(Option<&str>, &str, &[Arc<str>]) -> Rights;
        fn adopt(AdoptedSocket);
        fn listeners() -> Vec<ListenerStatus>;
        fn bridges() -> Vec<BridgeStatus>;
        fn bridge(&str) -> Option<BridgeStatus>;
        fn map_topic(&str, &str) -> Option<MappedTopic>;
        fn change_bridge<'a>(&'a str, BridgeChange) -> future::BoxFuture<'a, Result<(), BridgeChangeError>>;
        fn cluster() -> Option<Status>;
        fn run_cluster_command(ClusterCommand) -> Option<BoxFuture<Result<Status, CommandError>>>;
    }
    ClusterHandle {
        fn incarnation() -> IncarnationId;
        fn cluster() -> u64;
        fn protocol() -> u16;
        fn may_acknowledge() -> bool;
        fn has_lost_quorum() -> bool;
        fn is_resuming() -> bool;
        fn leads(ShardId) -> bool;
        fn route_added(&str);
        fn route_removed(&str);
        fn subscription_barrier() -> BoxFuture<()>;
        fn read_barrier(ShardId) -> BoxFuture<bool>;
        fn cluster_routes(&str) -> ClusterRoutes;
        fn forward(IncarnationId, Forwarded);
        fn node_name(IncarnationId) -> Option<Arc<str>>;
        fn counts() -> ClusterCounts;
        fn is_behind() -> bool;
        fn evict(IncarnationId, ClientId, u64) -> BoxFuture<bool>;
    }
}

impl StateMachine for UserType {
    fn applied(&self) -> u64 {
        match *self {}
    }

    fn note_index(&mut self, _: u64) {}

    fn freeze(&mut self, _: &dyn Tables) -> Result<Arc<Vec<Change>>, TablesError> {
        match *self {}
    }

    fn thaw(&mut self) {}

    fn overlay_bytes(&self) -> usize {
        match *self {}
    }

    fn clear(&mut self) {}

    fn reload(&mut self, _: &dyn Tables) -> Result<(), TablesError> {
        match *self {}
    }
}
