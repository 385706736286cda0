//! State queries for providers and sessions.

use gantry_model::ci::CiRule;
use gantry_model::sign_in::{Provider, RemovedProvider, Session};
use gantry_model::{Name, Timestamp, TokenId};

use crate::{Key, SignInKey, SignInObject, State};

impl State {
    /// A provider.
    #[must_use]
    pub fn provider(&self, name: &str) -> Option<&Provider> {
        self.providers().find(|provider| provider.name.as_str() == name)
    }

    /// All providers, by name.
    pub fn providers(&self) -> impl Iterator<Item = &Provider> {
        self.sign_in_objects(SignInKey::Provider(String::new()))
            .map_while(|object| {
                let SignInObject::Provider(provider) = object else {
                    return None;
                };
                Some(provider)
            })
    }

    /// The removed providers that had revocations, by name.
    pub fn removed_providers(&self) -> impl Iterator<Item = &RemovedProvider> {
        self.sign_in_objects(SignInKey::RemovedProvider(String::new()))
            .map_while(|object| {
                let SignInObject::RemovedProvider(removed) = object else {
                    return None;
                };
                Some(removed)
            })
    }

    /// All rules for CI jobs, by name.
    pub fn ci_rules(&self) -> impl Iterator<Item = &CiRule> {
        self.sign_in_objects(SignInKey::CiRule(String::new()))
            .map_while(|object| {
                let SignInObject::CiRule(rule) = object else {
                    return None;
                };
                Some(rule)
            })
    }

    /// A stored session, which may have ended.
    #[must_use]
    pub fn session(&self, id: TokenId) -> Option<&Session> {
        let stored = self.get(&Key::SignIn(SignInKey::Session(id)))?;
        let SignInObject::Session(session) = stored.object.as_sign_in()? else {
            return None;
        };
        Some(session)
    }

    /// All stored sessions, by id.
    pub fn sessions(&self) -> impl Iterator<Item = &Session> {
        self.sign_in_objects(SignInKey::Session(TokenId(0)))
            .map_while(|object| {
                let SignInObject::Session(session) = object else {
                    return None;
                };
                Some(session)
            })
    }

    /// The stored sessions of a provider.
    pub fn sessions_at<'a>(&'a self, provider: &'a Name) -> impl Iterator<Item = &'a Session> {
        self.sessions()
            .filter(move |session| session.grant.as_ref().is_some_and(|grant| grant.provider == *provider))
    }

    /// A session that gives access now.
    #[must_use]
    pub fn active_session(&self, id: TokenId, now: Timestamp) -> Option<&Session> {
        self.session(id)
            .filter(|session| now < session.active_until() && !self.has_session_ended(session, now))
    }

    /// Returns whether a session can never give access again. A recovery ends all, because it may have lost their revocations and
    /// their latest refresh tokens.
    #[must_use]
    pub fn has_session_ended(&self, session: &Session, now: Timestamp) -> bool {
        let is_orphaned = session
            .grant
            .as_ref()
            .is_some_and(|grant| self.provider(grant.provider.as_str()).is_none());
        is_orphaned || now >= session.expires_at || session.recovered_at != self.recovery().map(|recovery| recovery.at)
    }

    /// The objects of the table, starting at a key.
    fn sign_in_objects(&self, from: SignInKey) -> impl Iterator<Item = &SignInObject> {
        self.objects
            .range(Key::SignIn(from)..)
            .map_while(|(_, stored)| stored.object.as_sign_in())
    }
}
