//! The settings for HTTPS, reverse proxies and single sign-on.

use crate::model::Role;
use nightjar_config::internal::Admin;
use nightjar_transport::Tls;
use std::net::IpAddr;
use std::sync::Arc;

/// The settings that control how callers reach the admin API. All of them are reloadable.
#[derive(Clone, Default)]
pub struct AccessSettings {
    /// The certificates for HTTPS.
    pub tls: Option<Arc<Tls>>,
    /// The configuration section `[admin]`. The tokens, addresses and files in this copy are not used.
    pub config: Admin,
}

impl AccessSettings {
    pub(crate) fn trusts_proxy(&self, address: IpAddr) -> bool {
        self.config.trusted_proxies.iter().any(|network| network.contains(&address.to_canonical()))
    }

    /// The name of the header in which the single sign-on proxy passes its token. `None` if single sign-on is disabled.
    pub(crate) fn sso_header(&self) -> Option<&str> {
        self.config.sso_issuer.as_ref().map(|_| self.config.sso_header.as_str())
    }

    /// Returns the highest admin role that the configuration grants to any of these single sign-on groups.
    pub(crate) fn role_of_groups(&self, groups: &[Arc<str>]) -> Option<Role> {
        let Admin { sso_administrators, sso_operators, sso_viewers, .. } = &self.config;
        let roles =
            [(sso_administrators, Role::Administrator), (sso_operators, Role::Operator), (sso_viewers, Role::Viewer)];
        let has_member = |mapped: &[String]| groups.iter().any(|group| mapped.iter().any(|name| **name == **group));
        roles.into_iter().find(|(mapped, _)| has_member(mapped)).map(|(_, role)| role)
    }
}
