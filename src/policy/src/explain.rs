//! Explains an authorization decision in a sentence.

use crate::decide::{Decision, Request};
use crate::filter_sets::covers;
use crate::name::Name;
use crate::rights::{Entry, File, Rights, RuleRef, Verdict};
use nightjar_dynsec::Decision as RoleDecision;
use nightjar_mqtt::topic;

impl Rights {
    /// Decides a request, and returns the decision together with the rule that made it.
    #[must_use]
    pub fn verdict(&self, request: Request, name: &Name<'_>) -> Verdict {
        let decision = self.decide(request, name);
        let is_mosquitto = self.sources().is_some_and(|sources| matches!(sources.file, File::Mosquitto(_)));
        let mut why = match decision {
            Decision::Roles(decision) => return role_verdict(decision, name),
            Decision::OutsideMountPoint => {
                format!("the topic is outside the client's mount point, {}", self.mount_point().unwrap_or_default())
            }
            Decision::File(entry) if is_mosquitto && entry.allow => "this line allows it".into(),
            Decision::File(_) if is_mosquitto => "this line denies it, and deny lines take precedence".into(),
            Decision::File(entry) | Decision::Credentials(entry) => describe_rule(entry, request, name),
            Decision::NotInDatabase => "the client's permissions in the database do not list it".into(),
            Decision::Superuser => "the credentials make the client a superuser".into(),
            Decision::NoRules | Decision::Unchecked if request == Request::Unsubscribe => {
                "access rules do not restrict UNSUBSCRIBE".into()
            }
            Decision::NoRules if self.sources().is_some_and(|sources| !sources.restrictions.is_empty()) => {
                "the database does not deny it, and there are no other rules".into()
            }
            Decision::NoRules => "there are no rules: everything is allowed".into(),
            Decision::Unchecked => {
                "a mosquitto ACL file allows every SUBSCRIBE; read access is checked for each message on delivery"
                    .into()
            }
            Decision::ReservedByMosquitto => "a mosquitto ACL file cannot allow publishing under $SYS".into(),
            Decision::NoMatch if is_mosquitto => "no line matches, so access is denied by default".into(),
            Decision::NoMatch if self.sources().is_some_and(|sources| !sources.credential_rules.is_empty()) => {
                "no rule matches, not even one from the client's token, login service or database".into()
            }
            Decision::NoMatch => "no rule matches, so access is denied by default".into(),
        };
        if self.has_roles()
            && !matches!(
                decision,
                Decision::OutsideMountPoint
                    | Decision::NotInDatabase
                    | Decision::Credentials(Entry { allow: false, .. })
            )
        {
            why.insert_str(0, "no role decides this, so the other permissions apply: ");
        }
        let rule = match decision {
            Decision::File(entry) | Decision::Credentials(entry) => Some(RuleRef::from(&*entry.source)),
            _ => None,
        };
        Verdict { allowed: decision.allows(), rule, why }
    }
}

fn describe_rule(entry: &Entry, request: Request, name: &Name<'_>) -> String {
    let filter = &entry.filter;
    if entry.allow {
        format!("the first matching rule allows {filter}")
    } else if matches!(request, Request::Subscribe(_)) && !covers(filter, name.topic()) {
        format!("the rule denies {filter}, which overlaps the requested filter {}", name.sent())
    } else {
        format!("the first matching rule denies {filter}")
    }
}

fn role_verdict(decision: RoleDecision<'_>, name: &Name<'_>) -> Verdict {
    let rule = |role: &str, text: String| Some(RuleRef { file: format!("role {role}").into(), line: 0, text });
    let (rule, why) = match decision {
        RoleDecision::ByAcl(role, acl) if name.is_shared() && !topic::is_shared(&acl.topic) => {
            (rule(&role.name, acl.to_string()), "a deny also applies to shared subscriptions that include its topics")
        }
        RoleDecision::ByAcl(role, acl) => {
            (rule(&role.name, acl.to_string()), "this is the first matching ACL, in order of role and priority")
        }
        RoleDecision::ByWildcard(role) => {
            (rule(&role.name, "allowwildcardsubs false".to_owned()), "the role denies filters with wildcards")
        }
        RoleDecision::Default => (None, "no ACL matches, and default access allows it"),
        RoleDecision::Reserved => (None, "$CONTROL topics require an ACL that names them explicitly, and none matches"),
        RoleDecision::KeptOut(why) => return Verdict { allowed: false, rule: None, why: why.to_string() },
        RoleDecision::Unknown => (None, "dynamic security does not manage this user, and there are no access rules"),
        RoleDecision::Open => (None, "no ACL matches, and default access denies it"),
    };
    Verdict { allowed: decision.allows() == Some(true), rule, why: why.to_owned() }
}
