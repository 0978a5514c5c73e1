//! Authentication: maps an access token to its [`Tenant`].
//!
//! A client presents either an access token or a TLS client certificate that is associated with
//! one. Authorization happens elsewhere: [`Tenant::check`] checks the permissions for a lock or a
//! ring, and [`super::caller`] checks session ownership and quotas.
//!
//! A node stores only the SHA-256 hash of each access token. A fast hash is sufficient, because the
//! tokens are random. The hash of the client's token is compared with every configured hash, each
//! in constant time, so that the response time reveals nothing about the tokens.

use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

use super::Tenant;
use crate::config::Token;
use crate::network::Certificate;

/// The configured access tokens. If there are none, every client has all permissions.
#[derive(Clone, Debug, Default)]
pub struct Tokens {
    tenants: Vec<Tenant>,
    /// The tenant that all clients belong to if no access tokens are configured.
    anyone: Tenant,
}

impl Tokens {
    /// Creates a tenant for each of the given access tokens.
    #[must_use]
    pub fn new(tokens: Vec<Token>) -> Self {
        Self {
            tenants: tokens.into_iter().map(Tenant::for_token).collect(),
            anyone: Tenant::default(),
        }
    }

    /// All tenants.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Tenant> {
        let anyone = self.is_empty().then_some(&self.anyone);
        self.tenants.iter().chain(anyone)
    }

    /// Whether no access tokens are configured, in which case every client has all permissions.
    pub(crate) fn is_empty(&self) -> bool {
        self.tenants.is_empty()
    }

    /// Carries over the tenants of unchanged access tokens from `old`, so that their rate limits,
    /// budgets and open streams are not reset.
    pub(super) fn keep_unchanged(&mut self, old: &Self) {
        self.anyone = old.anyone.clone();
        for tenant in &mut self.tenants {
            if let Some(old) = old.tenants.iter().find(|old| old.token() == tenant.token()) {
                *tenant = old.clone();
            }
        }
    }

    /// Whether a previously authenticated tenant is still valid: its access token has been neither
    /// removed nor changed.
    pub(crate) fn contains(&self, tenant: &Tenant) -> bool {
        match tenant.token_id() {
            None => self.tenants.is_empty(),
            Some(_) => self.tenants.iter().any(|known| known.is(tenant)),
        }
    }

    /// Returns the current version of a tenant, whose permissions may have changed.
    ///
    /// Returns `None` if the client must authenticate again, because its access token was removed,
    /// or because it connected without a token and authentication is now required.
    pub(crate) fn refresh(&self, tenant: Tenant) -> Option<Tenant> {
        if self.contains(&tenant) {
            return Some(tenant);
        }
        if self.tenants.is_empty() {
            return Some(self.anyone.clone());
        }

        // The client connected while authentication was disabled, and now needs an access token.
        tenant.token_id()?;
        let has_same_token = |new: &&Tenant| {
            let new = new.token();
            let old = tenant.token();
            new.sha256 == old.sha256 && new.certificate == old.certificate
        };
        self.tenants.iter().find(has_same_token).cloned()
    }

    /// Finds the tenant for the bearer token in an `Authorization` header or, if there is no bearer
    /// token, for the client certificate. Returns `None` if no tenant matches.
    pub(crate) fn authenticate(
        &self,
        authorization: Option<&[u8]>,
        certificate: Option<&Certificate>,
    ) -> Option<Tenant> {
        if self.tenants.is_empty() {
            return Some(self.anyone.clone());
        }

        let Some(bearer) = authorization.and_then(bearer_token) else {
            let certificate = certificate?;
            let is_named = |tenant: &&Tenant| {
                tenant
                    .token()
                    .certificate
                    .as_ref()
                    .is_some_and(|host| certificate.is_for(host))
            };
            return self.tenants.iter().find(is_named).cloned();
        };

        let hash = Sha256::digest(bearer);
        // Do not stop at the first match, so that the time does not depend on which token matches.
        let mut matched = None;
        for tenant in &self.tenants {
            let known = tenant.token().sha256;
            if known.is_some_and(|known| bool::from(hash.as_slice().ct_eq(&known))) {
                matched = Some(tenant);
            }
        }
        matched.cloned()
    }
}

/// Extracts the token from `Bearer TOKEN`. The scheme name is case-insensitive.
pub(crate) fn bearer_token(authorization: &[u8]) -> Option<&[u8]> {
    const SCHEME: &[u8] = b"Bearer ";
    let (scheme, rest) = authorization.split_at_checked(SCHEME.len())?;
    // curl and Redis libraries send a token file's byte order mark along with the token.
    let rest = rest.strip_prefix("\u{feff}".as_bytes()).unwrap_or(rest);
    let token = rest.trim_ascii();
    (scheme.eq_ignore_ascii_case(SCHEME) && !token.is_empty()).then_some(token)
}

#[cfg(test)]
mod tests {
    use lockring_core::{Reason, limits};

    use super::*;
    use crate::access::AccessScope;
    use crate::config::{Pattern, Permission, Quotas, Rule};

    fn token(text: &str, permissions: &[Permission]) -> Token {
        Token {
            name: text.to_owned(),
            sha256: Some(Sha256::digest(text).into()),
            permissions: permissions.to_vec(),
            ..Token::default()
        }
    }

    #[test]
    fn without_tokens_every_request_is_allowed() {
        let open = Tokens::default();
        for header in [None, Some(&b"Basic x"[..])] {
            let tenant = open.authenticate(header, None).unwrap();
            let checked = tenant.check(Permission::Operate, AccessScope::Everything);
            assert!(checked.is_ok());
        }
    }

    #[test]
    fn only_a_known_token_is_accepted() {
        let known = Tokens::new(vec![
            token("reader", &[Permission::Read]),
            token("worker", &[Permission::Read, Permission::Lock]),
        ]);
        let name = |header: &str| {
            let tenant = known.authenticate(Some(header.as_bytes()), None)?;
            tenant.name().map(str::to_owned)
        };
        assert_eq!(name("Bearer worker").as_deref(), Some("worker"));
        assert_eq!(name("bearer  reader ").as_deref(), Some("reader"));
        assert_eq!(name("Bearer \u{feff}reader\r\n").as_deref(), Some("reader"));
        for wrong in ["", "Bearer", "Bearer ", "Bearer guess", "Basic worker"] {
            assert_eq!(name(wrong), None, "{wrong:?}");
        }
        assert!(known.authenticate(None, None).is_none());
    }

    #[test]
    fn client_has_the_new_permissions_of_its_token() {
        let read = [Permission::Read];
        let lock = [Permission::Lock];
        let old = ["same", "changed", "removed"].map(|name| token(name, &read));
        let old = Tokens::new(old.to_vec());
        let mut new = Tokens::new(vec![token("changed", &lock), token("same", &read)]);
        new.keep_unchanged(&old);
        let tenant = |name: &str| {
            let header = format!("Bearer {name}");
            old.authenticate(Some(header.as_bytes()), None).unwrap()
        };
        let may_lock = |tenant: Tenant| {
            let tenant = new.refresh(tenant)?;
            let checked = tenant.check(Permission::Lock, AccessScope::Everything);
            Some(checked.is_ok())
        };
        assert_eq!(may_lock(tenant("same")), Some(false));
        assert_eq!(may_lock(tenant("changed")), Some(true));
        assert_eq!(may_lock(tenant("removed")), None);
        assert_eq!(may_lock(Tenant::default()), None);
        assert!(new.contains(&tenant("same")) && !new.contains(&tenant("changed")));
        assert!(Tokens::default().refresh(tenant("removed")).is_some());
    }

    #[test]
    fn rule_allows_only_what_it_names() {
        let pattern = |text: &str| Some(Pattern(text.to_owned()));
        let rules = vec![
            Rule {
                locks: pattern("billing/*"),
                rings: None,
                allow: vec![Permission::Read, Permission::Lock],
            },
            Rule {
                locks: None,
                rings: pattern("cache"),
                allow: vec![Permission::Lock],
            },
        ];
        let billing = Token {
            rules,
            ..token("billing", &[])
        };

        let known = Tokens::new(vec![billing]);
        let tenant = known.authenticate(Some(b"Bearer billing"), None).unwrap();
        let may = |permission, on| tenant.check(permission, on).is_ok();

        assert!(may(Permission::Lock, AccessScope::Lock("billing/a")));
        assert!(may(Permission::Lock, AccessScope::Ring("cache")));
        assert!(may(Permission::Read, AccessScope::Some));

        assert!(!may(Permission::Lock, AccessScope::Lock("billing")));
        assert!(!may(Permission::Operate, AccessScope::Lock("billing/a")));
        assert!(!may(Permission::Read, AccessScope::Ring("cache")));
        assert!(!may(Permission::Lock, AccessScope::Ring("cache2")));
        assert!(!may(Permission::Read, AccessScope::Everything));
    }

    #[test]
    fn readable_locks_are_disjoint_parts_of_a_prefix() {
        let rule = |locks: &str| Rule {
            locks: Some(Pattern(locks.to_owned())),
            rings: None,
            allow: vec![Permission::Read],
        };
        let rules = ["b/x/*", "a", "b/*", "c/1", "e", "e*"].map(rule).to_vec();
        let token = Token {
            rules,
            ..token("some", &[])
        };
        let known = Tokens::new(vec![token]);
        let tenant = known.authenticate(Some(b"Bearer some"), None).unwrap();
        let readable = |prefix: &str| {
            tenant
                .readable_locks(prefix)
                .into_iter()
                .map(|pattern| pattern.0)
                .collect::<Vec<_>>()
        };
        assert_eq!(readable(""), ["a", "b/*", "c/1", "e*"]);
        assert_eq!(readable("b/x/y"), ["b/x/y*"]);
        assert_eq!(readable("c"), ["c/1"]);
        assert_eq!(readable("d"), [""; 0]);
        assert_eq!(
            Tenant::default().readable_locks("d"),
            [Pattern("d*".into())]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn requests_are_limited_per_second() {
        let quotas = Quotas {
            requests_per_second: 10,
            ..Quotas::default()
        };
        let slow = Token {
            quotas,
            ..token("slow", &[Permission::Read])
        };
        let known = Tokens::new(vec![slow]);
        let tenant = known.authenticate(Some(b"Bearer slow"), None).unwrap();
        let allowed = || (0..100).filter(|_| tenant.count_request().is_ok()).count();
        assert_eq!(allowed(), 10);
        tokio::time::advance(std::time::Duration::from_millis(500)).await;
        assert_eq!(allowed(), 5);
    }

    #[test]
    fn recorded_reason_ends_with_the_token_even_if_it_is_long() {
        let known = Tokens::new(vec![token("ops", &[Permission::Operate])]);
        let tenant = known.authenticate(Some(b"Bearer ops"), None).unwrap();
        let reason = |text: &str| Reason::parse(text).unwrap();
        let recorded = tenant.recorded_reason(reason("deploy"));
        assert_eq!(recorded.as_str(), "deploy (token ops)");
        let long = "é".repeat(limits::REASON_BYTES_MAX / 2);
        let recorded = tenant.recorded_reason(reason(&long));
        assert!(recorded.as_str().ends_with("é (token ops)"), "{recorded}");
        assert_eq!(
            Tenant::default().recorded_reason(reason(&long)).as_str(),
            long
        );
    }
}
