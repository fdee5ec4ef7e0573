//! The facts about a client that queries and filters can use.

use crate::{ConnectionDetails, Credentials};
use std::borrow::Cow;
use std::net::IpAddr;
use zeroize::Zeroizing;

/// The mount point that stands for VerneMQ's empty one.
const DEFAULT_MOUNT_POINT: &str = "default";

/// A placeholder, such as `${username}`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Placeholder {
    User,
    ClientId,
    Password,
    Address,
    Listener,
    MountPoint,
    CertificateSubject,
    CertificateCommonName,
    /// The kind of access for which mosquitto-go-auth's ACL query is run.
    Access,
}

const NAMES: [(&str, Placeholder); 8] = [
    ("username", Placeholder::User),
    ("clientid", Placeholder::ClientId),
    ("password", Placeholder::Password),
    ("peerhost", Placeholder::Address),
    ("listener", Placeholder::Listener),
    ("mountpoint", Placeholder::MountPoint),
    ("cert_subject", Placeholder::CertificateSubject),
    ("cert_common_name", Placeholder::CertificateCommonName),
];

impl Placeholder {
    /// The placeholders that can name a client, in order of preference.
    pub(super) const NAMING: [Self; 4] =
        [Self::User, Self::ClientId, Self::CertificateCommonName, Self::CertificateSubject];

    /// Parses the `${name}` at the start of `text`, and returns the rest. Returns `None` for other text.
    pub(super) fn strip(text: &str) -> Option<Result<(Self, &str), String>> {
        let Some((name, rest)) = text.strip_prefix("${")?.split_once('}') else {
            return Some(Err("expected } after the name of a placeholder".to_owned()));
        };
        let known = NAMES.iter().find(|(known, _)| *known == name).map(|(_, placeholder)| (*placeholder, rest));
        Some(known.ok_or_else(|| {
            format!("the placeholder ${{{name}}} is not supported: use {}", NAMES.map(|(name, _)| name).join(", "))
        }))
    }
}

/// The values of the placeholders for one client. They are kept while the client is connected.
#[derive(Clone, Default)]
pub(crate) struct Client {
    pub(super) user: Option<Box<str>>,
    pub(super) id: Box<str>,
    /// Set only if a query uses it.
    password: Option<Zeroizing<String>>,
    pub(super) address: Option<IpAddr>,
    pub(super) listener: Box<str>,
    pub(super) mount_point: Box<str>,
    certificate_subject: Option<Box<str>>,
    pub(super) certificate_common_name: Option<Box<str>>,
}

impl Client {
    pub(crate) fn new(attempt: &Credentials<'_>, details: &ConnectionDetails, keeps_password: bool) -> Self {
        let password = attempt.password.filter(|_| keeps_password).and_then(|bytes| std::str::from_utf8(bytes).ok());
        let mount_point = details.mount_point.as_deref().unwrap_or_default().trim_end_matches('/');
        Self {
            user: attempt.user.or(attempt.certificate_user).map(Into::into),
            id: attempt.client_id.into(),
            password: password.map(|text| text.to_owned().into()),
            address: attempt.address,
            listener: attempt.listener.into(),
            mount_point: if mount_point == DEFAULT_MOUNT_POINT { "" } else { mount_point }.into(),
            certificate_subject: details.certificate_subject.as_deref().map(Into::into),
            certificate_common_name: details.certificate_common_name.as_deref().map(Into::into),
        }
    }

    /// A client of which only the names are known.
    pub(crate) fn from_names(user: &str, id: &str) -> Self {
        Self { user: Some(user.into()), id: id.into(), ..Self::default() }
    }

    /// The same client under the user name that the database has stored.
    pub(crate) fn named(&self, user: &str) -> Self {
        Self { user: Some(user.into()), ..self.clone() }
    }

    /// The same client under the client ID that the database assigns, if any.
    pub(super) fn with_id(mut self, id: Option<&str>) -> Self {
        self.id = id.map_or(self.id, Into::into);
        self
    }

    pub(super) fn has_name(&self) -> bool {
        self.user.as_deref().is_some_and(|user| !user.is_empty())
    }

    pub(super) fn value(&self, placeholder: Placeholder) -> Option<Cow<'_, str>> {
        match placeholder {
            Placeholder::User => self.user.as_deref(),
            Placeholder::ClientId => Some(&*self.id),
            Placeholder::Password => self.password.as_deref().map(String::as_str),
            Placeholder::Address => return self.address.map(|address| address.to_canonical().to_string().into()),
            Placeholder::Listener => Some(&*self.listener),
            Placeholder::MountPoint => Some(&*self.mount_point),
            Placeholder::CertificateSubject => self.certificate_subject.as_deref(),
            Placeholder::CertificateCommonName => self.certificate_common_name.as_deref(),
            Placeholder::Access => None,
        }
        .map(Cow::Borrowed)
    }
}
