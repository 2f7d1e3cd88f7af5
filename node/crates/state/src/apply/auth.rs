//! Applies RBAC changes, and authorizes each entry. The rules are in `auth`.

use kuorum_proto::etcdserverpb::RequestHeader;
use kuorum_store::mvcc::Store;
use kuorum_store::storage::StorageError;
use kuorum_wal::Index;

use super::{Applier, ApplyError, Reply};
use crate::admission::permission::PermissionCheck;
use crate::auth::change::AuthChange;
use crate::auth::token::SimpleTokens;
use crate::auth::{Auth, AuthError, AuthState, AuthWriter, Author, KeyAccess, RECORD_PREFIX};
use crate::command::Command;
use crate::lease::LeaseId;
use crate::refusal::Refusal;

/// Apply's RBAC state: users, roles and simple tokens.
pub(super) struct AuthApplyState {
    pub(super) writer: AuthWriter,
    /// `None` where nobody can log in, as in tests and tools.
    pub(super) tokens: Option<SimpleTokens>,
}

impl AuthApplyState {
    /// Reloads users and roles from another store. `switch_readers` switches readers to that store.
    pub(super) fn replace(&mut self, store: &Store, switch_readers: impl FnOnce()) -> Result<(), StorageError> {
        let records = store.sys_scan(RECORD_PREFIX)?;
        if let Some(tokens) = &self.tokens {
            tokens.jump_to(AuthState::from_records(records.clone()).ok_or(CORRUPT)?.revision());
        }
        if self.writer.replace(records, switch_readers) { Ok(()) } else { Err(CORRUPT) }
    }
}

pub(super) fn author_of(header: RequestHeader) -> Author {
    Author { user: header.username, revision: header.auth_revision }
}

impl Applier {
    /// Makes the applier authorize entries by `auth`, and publish RBAC changes there.
    pub fn with_auth(self, auth: &Auth, tokens: Option<SimpleTokens>) -> Self {
        if let Some(tokens) = &tokens {
            tokens.jump_to(auth.view().revision());
        }
        Self { auth_state: AuthApplyState { writer: auth.writer(), tokens }, ..self }
    }

    /// Whether authentication is enabled, including the open batch.
    pub fn has_auth(&self) -> bool {
        self.auth_state.writer.state().is_enabled()
    }

    /// Refuses a command that its author may not run, or whose auth revision is stale.
    pub(super) fn authorize(&self, command: &Command, header: &RequestHeader) -> Result<(), AuthError> {
        let users = self.auth_state.writer.state();
        if !users.is_enabled() {
            return Ok(());
        }
        let mut author = Author { user: header.username.clone(), revision: header.auth_revision };
        // Only etcd puts the request id here. After a takeover, other members have its outcome, so its rules count: a
        // later auth revision is valid, and root revokes leases at any.
        let is_root_revoke = || matches!(command, Command::LeaseRevoke(_)) && users.check_root(&author).is_ok();
        if header.id != 0 && (author.revision > users.revision() || is_root_revoke()) {
            author.revision = users.revision();
        }
        let checked = self.check_keys(command, users, &author);
        // This build proposes no such write. An older one does, and all members must apply it alike.
        if checked == Err(AuthError::Denied)
            && header.id == 0
            && let Some(widened) = users.with_empty_keys_permitted(&author.user)
        {
            return self.check_keys(command, &widened, &author);
        }
        checked
    }

    fn check_keys(&self, command: &Command, users: &AuthState, author: &Author) -> Result<(), AuthError> {
        let check = PermissionCheck::new(users, author, &self.leases);
        match command {
            Command::Put(put) => check.put(put),
            Command::DeleteRange(delete) => check.delete(delete),
            Command::Txn(txn) => check.txn(txn),
            Command::LeaseRevoke(revoke) => check.lease(KeyAccess::Write, LeaseId(revoke.id)),
            // Authorized in `apply_auth_change`.
            Command::Auth(_)
            // Authorized only in the API layer, as in etcd: only root may request these, or the cluster proposes them
            // itself.
            | Command::Compact(_)
            | Command::LeaseGrant(_)
            | Command::LeaseCheckpoint(_)
            | Command::Alarm(_)
            | Command::MemberAttributes(_)
            | Command::Version(_)
            | Command::Plugin(_)
            | Command::Catalog(_) | Command::Outbox(_)
            | Command::Mark(_)
            | Command::Quota(_)
            | Command::Level(_)
            | Command::Membership(_) => Ok(()),
        }
    }

    /// Applies the RBAC change in the entry at `index`.
    pub(super) fn apply_auth_change(
        &mut self,
        change: AuthChange,
        author: &Author,
        index: Index,
    ) -> Result<Reply, ApplyError> {
        let changed = self.auth_state.writer.change(&change, author).map_err(Refusal::from)?;
        for record in changed.records {
            self.save_record(record);
        }
        let Some(tokens) = &self.auth_state.tokens else { return Ok(Reply::Auth(None)) };
        tokens.advance(self.auth_state.writer.state().revision(), &changed.invalidated);
        let AuthChange::Authenticate(login) = change else { return Ok(Reply::Auth(None)) };
        tokens.add(index, &login.simple_token, &login.name);
        Ok(Reply::Auth(Some(index)))
    }
}

/// Loads the users and roles from a store.
pub fn recover(store: &Store, auth: &Auth) -> Result<(), StorageError> {
    if auth.recover(store.sys_scan(RECORD_PREFIX)?) { Ok(()) } else { Err(CORRUPT) }
}

const CORRUPT: StorageError = StorageError::CorruptRecord { what: "a user or role record" };

#[cfg(test)]
mod tests {
    use kuorum_proto::authpb::{Permission, UserAddOptions, permission};
    use kuorum_proto::etcdserverpb::{
        AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
        AuthUserRevokeRoleRequest, InternalAuthenticateRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    };
    use kuorum_store::mvcc::filter::CompactionFloor;
    use kuorum_store::mvcc::{self, LastApplied, MvccOptions};
    use kuorum_store::storage::Storage;
    use kuorum_wal::{EntryKind, LogEntry, Term};

    use super::*;
    use crate::alarm::Alarms;
    use crate::apply::EntryOrigin;
    use crate::auth::token::{TokenStatus, TokenUse};
    use crate::cluster::Members;
    use crate::command::AdmissionStamp;
    use crate::lease::Leases;
    use crate::policy::plugins::PluginRegistry;

    struct TestMember {
        _dir: tempfile::TempDir,
        store: Store,
        applier: Applier,
        auth: Auth,
        tokens: SimpleTokens,
        applied: LastApplied,
    }

    impl TestMember {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let floor = CompactionFloor::new();
            let storage = Storage::open(&dir.path().join("store"), floor.filters()).unwrap();
            let (store, writer, applied) =
                mvcc::open(storage, floor, MvccOptions::small(dir.path().join("index"), 100)).unwrap();
            let members = Members::new(Vec::new());
            let applier = Applier::new(writer, Leases::new(1), Alarms::default(), members, PluginRegistry::default());
            let (auth, tokens) = (Auth::default(), SimpleTokens::new(1_000));
            let applier = applier.with_auth(&auth, Some(tokens.clone()));
            Self { _dir: dir, store, applier, auth, tokens, applied }
        }

        /// Applies a command in the open batch.
        fn apply(&mut self, command: Command, author: &Author) -> Result<Reply, Refusal> {
            self.applied.index = self.applied.index.next();
            let data = command.encode(0, AdmissionStamp { author: author.clone(), ..AdmissionStamp::default() });
            let entry = LogEntry { term: Term::new(1), index: self.applied.index, kind: EntryKind::Normal, data };
            self.applier.apply(entry, EntryOrigin::Local).unwrap()
        }

        fn change(&mut self, change: AuthChange, author: &Author) {
            self.apply(Command::Auth(Box::new(change)), author).unwrap();
        }

        fn commit(&mut self) {
            self.applier.commit(self.applied).unwrap();
        }

        fn author(&self, user: &str) -> Author {
            Author { user: user.to_owned(), revision: self.auth.view().revision() }
        }

        /// Root, and Ann who may write `a`.
        fn with_ann() -> Self {
            let mut member = Self::new();
            let anonymous = Author::default();
            let permission =
                Permission { perm_type: permission::Type::Write.into(), key: "a".into(), ..Permission::default() };
            member.change(add_user("root"), &anonymous);
            member.change(grant("root", "root"), &anonymous);
            member.change(add_user("ann"), &anonymous);
            member.change(AuthChange::AddRole(AuthRoleAddRequest { name: "writer".into() }), &anonymous);
            let grants = AuthRoleGrantPermissionRequest { name: "writer".into(), perm: Some(permission) };
            member.change(AuthChange::GrantPermission(grants), &anonymous);
            member.change(grant("ann", "writer"), &anonymous);
            member.change(AuthChange::Enable, &anonymous);
            member.commit();
            member
        }
    }

    fn add_user(name: &str) -> AuthChange {
        let options = Some(UserAddOptions { no_password: false });
        AuthChange::AddUser(AuthUserAddRequest { name: name.to_owned(), options, ..AuthUserAddRequest::default() })
    }

    fn grant(user: &str, role: &str) -> AuthChange {
        AuthChange::GrantRole(AuthUserGrantRoleRequest { user: user.to_owned(), role: role.to_owned() })
    }

    fn put(key: &str) -> Command {
        Command::Put(PutRequest { key: key.to_owned().into(), ..PutRequest::default() })
    }

    #[test]
    fn an_entry_is_authorized_as_of_its_index() {
        let mut member = TestMember::with_ann();
        let ann = member.author("ann");
        assert!(member.apply(put("a"), &ann).is_ok());
        assert_eq!(member.apply(put("b"), &ann), Err(AuthError::Denied.into()));
        assert_eq!(member.apply(put("a"), &Author::default()), Err(AuthError::NoName.into()));
        // A token from before a restore may name a later revision.
        let later = Author { revision: ann.revision + 1, ..ann.clone() };
        assert_eq!(member.apply(put("a"), &later), Err(AuthError::OldRevision.into()));
        let root = member.author("root");
        let revoke = AuthUserRevokeRoleRequest { name: "ann".into(), role: "writer".into() };
        member.change(AuthChange::RevokeRole(revoke), &root);
        // Authorized before the revocation, and applied after it in the same batch.
        assert_eq!(member.apply(put("a"), &ann), Err(AuthError::OldRevision.into()));
        assert!(member.apply(put("b"), &Author::cluster()).is_ok());
        member.commit();
        assert_eq!(member.apply(put("a"), &member.author("ann")), Err(AuthError::Denied.into()));
    }

    #[test]
    fn an_entry_of_etcd_is_authorized_by_its_rules() {
        let mut member = TestMember::with_ann();
        let revision = member.auth.view().revision();
        member.apply(Command::LeaseGrant(LeaseGrantRequest { id: 5, ttl: 60 }), &Author::cluster()).unwrap();
        let leased = Command::Put(PutRequest { key: "a".into(), lease: 5, ..PutRequest::default() });
        member.apply(leased, &Author::cluster()).unwrap();
        let revoke = Command::LeaseRevoke(LeaseRevokeRequest { id: 5 });
        let allows = |command: &Command, id, user: &str, auth_revision| {
            let header = RequestHeader { id, username: user.to_owned(), auth_revision, ..RequestHeader::default() };
            member.applier.authorize(command, &header).is_ok()
        };
        assert!(allows(&revoke, 7, "root", revision - 1) && allows(&put("a"), 7, "ann", revision + 1));
        assert!(!allows(&revoke, 0, "root", revision - 1) && !allows(&revoke, 7, "ann", revision - 1));
        assert!(!allows(&put("a"), 7, "root", revision - 1) && !allows(&put("b"), 7, "ann", revision + 1));
    }

    #[test]
    fn a_view_is_valid_until_users_change() {
        let mut member = TestMember::with_ann();
        let root = member.author("root");
        let view = member.auth.view();
        assert!(member.auth.is_current(&view));
        member.change(add_user("bob"), &root);
        // The batch is not visible yet.
        assert!(member.auth.is_current(&view) && member.auth.view().revision() == view.revision());
        member.commit();
        assert!(!member.auth.is_current(&view) && member.auth.is_current(&member.auth.view()));
        member.change(AuthChange::Disable, &root);
        assert!(member.auth.is_enabled());
        member.commit();
        assert!(!member.auth.is_enabled());
    }

    #[test]
    fn users_are_recovered_from_the_store() {
        let member = TestMember::with_ann();
        let again = Auth::default();
        recover(&member.store, &again).unwrap();
        assert_eq!(*again.view(), *member.auth.view());
        let (ann, state) = (member.author("ann"), again.view());
        let leases = Leases::new(1);
        let check = PermissionCheck::new(&state, &ann, &leases);
        assert_eq!(check.keys(KeyAccess::Write, b"a", b""), Ok(()));
        assert_eq!(check.keys(KeyAccess::Read, b"a", b""), Err(AuthError::Denied));
        assert!(again.is_enabled());
    }

    #[test]
    fn a_login_gives_a_token_that_ends_with_the_password() {
        let mut member = TestMember::with_ann();
        let (ann, root) = (member.author("ann"), member.author("root"));
        let login = || {
            let login =
                InternalAuthenticateRequest { name: "ann".into(), simple_token: "abc".into(), ..Default::default() };
            Command::Auth(Box::new(AuthChange::Authenticate(login)))
        };
        assert_eq!(member.apply(login(), &ann), Ok(Reply::Auth(Some(member.applied.index))));
        let token = format!("abc.{}", member.applied.index);
        assert_eq!(
            member.tokens.user_of(&token, member.applied.index, 1, TokenUse::Refresh),
            TokenStatus::User("ann".into())
        );
        let password =
            kuorum_proto::etcdserverpb::AuthUserChangePasswordRequest { name: "ann".into(), ..Default::default() };
        member.change(AuthChange::SetPassword(password), &root);
        assert_eq!(member.tokens.user_of(&token, member.applied.index, 1, TokenUse::Refresh), TokenStatus::Invalid);
        // The login was verified against the old password.
        assert_eq!(member.apply(login(), &ann), Err(AuthError::OldRevision.into()));
    }
}
