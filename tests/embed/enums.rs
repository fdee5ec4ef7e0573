//! The configuration enums of release 5e8adba. Adding a variant would break programs that match exhaustively.

use nightjar::config::{
    Bridge, Config, DeniedPublish, Durability, ForeignSession, Format, Identity, Level, ListenAddress, Listener, Mode,
    Origin, Overflow, Preset, QueueOverflow, RatePolicy, Start, TokenIn, Version,
};

/// Compiles only if these are all variants of each enum.
macro_rules! all_variants {
    ($($name:ident: $($variant:ident)+;)*) => {
        $(const _: fn($name) = |value| match value { $($name::$variant { .. })|+ => () };)*
    };
}

all_variants! {
    DeniedPublish: Drop Disconnect;
    Durability: Sync Interval Memory;
    ForeignSession: Refuse End;
    Format: Text Json;
    Identity: None CommonName AlternativeName;
    Level: Error Warn Info Debug Trace;
    ListenAddress: Ip Unix;
    Mode: Running Paused Draining;
    Origin: File Environment Flag;
    Overflow: DropOldest DropNewest Refuse;
    Preset: None AwsIot AzureIotHub AzureEventGrid ClearBlade EmqxCloud HiveMqCloud Mosquitto TheThingsStack ThingsBoard;
    QueueOverflow: DropOldest DropNewest;
    RatePolicy: Throttle Disconnect;
    Start: Automatic Lazy Once;
    TokenIn: Password Username;
    Version: Auto V31 V311 V5;
}

const _: fn(&Config) -> Overflow = |config| config.session.queue_overflow;
const _: fn(&Bridge) -> QueueOverflow = |bridge| bridge.queue_overflow;
const _: fn(&Listener) -> bool = |listener| listener.anonymous;
