//! The settings for HTTPS, reverse proxies and single sign-on.

use crate::model::Role;
use nightjar_auth::SignedOn;
use nightjar_config::Admin;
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

    pub(crate) fn read_token_role(&self) -> Role {
        self.config.read_token_role.into()
    }

    /// Returns the highest role that the configuration grants to a single sign-on user or to any of the user's groups.
    pub(crate) fn role_of(&self, person: &SignedOn) -> Option<Role> {
        let Admin { sso_administrators, sso_operators, sso_viewers, sso_monitors, sso_users, .. } = &self.config;
        let groups = [
            (sso_administrators, Role::Administrator),
            (sso_operators, Role::Operator),
            (sso_viewers, Role::Viewer),
            (sso_monitors, Role::Monitor),
        ];
        let is_member = |groups: &[String]| groups.iter().any(|name| person.groups.iter().any(|own| **own == **name));
        let by_group = groups.into_iter().filter(|(groups, _)| is_member(groups)).map(|(_, role)| role);
        let by_name =
            sso_users.iter().filter(|(name, _)| person.has_verified_name(name)).map(|(_, role)| (*role).into());
        by_group.chain(by_name).max()
    }
}
