//! Clients, bans, sessions and subscriptions.

use crate::api::{bans, clients, subscriptions};
#[cfg(feature = "openapi")]
use {
    super::meanings::*,
    crate::api::sorting::Listed,
    nightjar_broker::OperatorHandle,
    nightjar_broker::inspect::{ClientDetail, ClientSummary, DisconnectedClient, SubscriptionSummary},
};

operations! {
    "/api/v1/clients" in clients {
        /// Lists connected clients.
        get clients = clients::list_clients {
            role = Monitor;
            sort = OperatorHandle::CLIENT_COLUMNS;
            200: Listed<ClientSummary> => "A page of matching clients, sorted by client ID unless `sort` is given.",
            422 => "`sort`, `order` or `nodes` has an unknown value.",
        }
    }
    "/api/v1/clients/{client_id}" in clients {
        /// Returns the details of a client that is connected to any node.
        get client = clients::show_client {
            role = Monitor;
            200: ClientDetail => "The client's connection, session, limits and subscriptions.",
            404 => CLIENT_NOT_CONNECTED,
        }
        /// Disconnects a client from any node. MQTT 5 clients receive reason code 0x98 (administrative action).
        delete kick = clients::kick_client {
            role = Operator, audit = "disconnect client";
            204 => "The connection is being closed. The session is kept, and the last will is published.",
            404 => CLIENT_NOT_CONNECTED,
        }
    }
    "/api/v1/bans" in clients {
        /// Lists the bans and limits of single devices.
        get bans = bans::list_bans {
            role = Monitor;
            200 => "All bans and limits that have not ended.",
        }
        /// Bans or limits a client ID, user or address. Banned clients are disconnected, and their sessions are kept.
        post add_ban = bans::add_ban {
            role = Operator, audit = "add ban";
            200 => "The ban was stored on all nodes.",
            409 => "There are too many bans.",
            422 => INVALID_BAN,
            503 => CHANGE_NOT_STORED,
        }
        /// Lifts a ban or limit.
        delete remove_ban = bans::remove_ban {
            role = Operator, audit = "remove ban";
            204 => "The ban was removed on all nodes.",
            404 => "There is no such ban.",
            422 => INVALID_BAN,
            503 => CHANGE_NOT_STORED,
        }
    }
    "/api/v1/bans/preview" in clients {
        /// Counts the connected clients that a ban or limit would affect, without making it.
        post preview_ban = bans::preview_ban {
            role = Operator;
            200 => "The effect that the ban would have.",
            422 => INVALID_BAN,
        }
    }
    "/api/v1/disconnected-clients" in clients {
        /// Lists the clients that have disconnected from any node and not returned. Each node keeps its last 16,384
        /// disconnections in memory.
        get disconnected_clients = clients::list_disconnected_clients {
            role = Monitor;
            sort = OperatorHandle::DISCONNECTED_COLUMNS;
            200: Listed<DisconnectedClient> => "A page of matching clients, most recent first unless `sort` is given.",
            422 => "`sort` or `order` has an unknown value.",
        }
    }
    "/api/v1/sessions" in sessions {
        /// Lists online and offline persistent sessions. Every node has the complete list.
        get sessions = clients::list_sessions {
            role = Monitor;
            sort = OperatorHandle::SESSION_COLUMNS;
            200 => "A page of matching sessions, sorted by client ID unless `sort` is given.",
            422 => "`sort` or `order` has an unknown value.",
        }
    }
    "/api/v1/sessions/{client_id}" in sessions {
        /// Returns the details of a persistent session.
        get session = clients::show_session {
            role = Monitor;
            200 => "The session's queue, subscriptions and last will.",
            404 => SESSION_NOT_FOUND,
        }
        /// Deletes a session permanently. A connected client is disconnected.
        delete end_session = clients::end_session {
            role = Operator, audit = "end session";
            204 => "The session was deleted. Its queued messages are dead letters, as far as their budget allows.",
            404 => SESSION_NOT_FOUND,
            409 => "The session belongs to a bridge. Remove the bridge instead.",
            503 => LOST_CLUSTER_CONTACT,
        }
    }
    "/api/v1/subscriptions" in subscriptions {
        /// Lists the subscriptions of persistent sessions and of this node's clients.
        get subscriptions = subscriptions::list_subscriptions {
            role = Monitor;
            sort = OperatorHandle::SUBSCRIPTION_COLUMNS;
            200: Listed<SubscriptionSummary> =>
                "A page of matching subscriptions, sorted by client ID and filter unless `sort` is given.",
            422 => "`topic` is not a valid topic name, or `sort`, `order` or `nodes` has an unknown value.",
        }
    }
}
