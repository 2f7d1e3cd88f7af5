//! Applies RBAC changes, and authorizes each entry. The rules are in `auth`.

use kuorum_proto::etcdserverpb::RequestHeader;
use kuorum_store::mvcc::Store;
use kuorum_store::storage::StorageError;
use kuorum_wal::Index;

use super::{Applier, Failure, Reply};
use crate::admission::permission::Check;
use crate::auth::change::Change;
use crate::auth::token::Tokens;
use crate::auth::{Access, Auth, Author, ROWS, Refused, RowChange, State, Writer};
use crate::command::Command;
use crate::lease::LeaseId;
use crate::refusal::Refusal;

/// Apply's RBAC state: users, roles and simple tokens.
pub(super) struct Users {
    pub(super) writer: Writer,
    /// `None` where nobody can log in, as in tests and tools.
    pub(super) tokens: Option<Tokens>,
}

impl Users {
    /// Reloads users and roles from another store. A token stays valid if its user's password is unchanged. `show` switches
    /// readers to that store.
    pub(super) fn replace(&mut self, store: &Store, show: impl FnOnce()) -> Result<(), StorageError> {
        let rows = store.sys_scan(ROWS)?;
        if let Some(tokens) = &self.tokens {
            let (old, new) = (self.writer.state(), State::from_rows(rows.clone()).ok_or(DAMAGED)?);
            tokens.end_but(|user| old.has_password_of(&new, user));
        }
        if self.writer.replace(rows, show) { Ok(()) } else { Err(DAMAGED) }
    }
}

/// The author of an entry.
pub(super) fn author_of(header: RequestHeader) -> Author {
    Author { user: header.username, revision: header.auth_revision }
}

impl Applier {
    /// Makes the applier authorize entries by `auth`, and publish RBAC changes there.
    pub fn guarded_by(self, auth: &Auth, tokens: Option<Tokens>) -> Applier {
        Applier { users: Users { writer: auth.writer(), tokens }, ..self }
    }

    /// Refuses a command that its author may not run, or whose auth revision is stale.
    pub(super) fn check_author(&self, command: &Command, header: &RequestHeader) -> Result<(), Refused> {
        let users = self.users.writer.state();
        if !users.is_enabled() {
            return Ok(());
        }
        let author = Author { user: header.username.clone(), revision: header.auth_revision };
        let check = Check::new(users, &author, &self.leases);
        match command {
            Command::Put(put) => check.put(put),
            Command::DeleteRange(delete) => check.delete(delete),
            Command::Txn(txn) => check.txn(txn),
            Command::LeaseRevoke(revoke) => check.lease(Access::Write, LeaseId(revoke.id)),
            // Authorized in `change_users`.
            Command::Auth(_)
            // Authorized only in the API layer, as in etcd: only root may request these, or the cluster proposes them itself.
            | Command::Compact(_)
            | Command::LeaseGrant(_)
            | Command::LeaseCheckpoint(_)
            | Command::Alarm(_)
            | Command::MemberAttributes(_)
            | Command::Version(_)
            | Command::Plugin(_)
            | Command::Mark(_)
            | Command::Quota(_)
            | Command::Membership(_) => Ok(()),
        }
    }

    /// Applies the RBAC change in the entry at `index`.
    pub(super) fn change_users(&mut self, change: Change, author: &Author, index: Index) -> Result<Reply, Failure> {
        let changed = self.users.writer.change(&change, author).map_err(Refusal::from)?;
        for row in changed.rows {
            self.keep_row(row);
        }
        let Some(tokens) = &self.users.tokens else { return Ok(Reply::Auth(None)) };
        tokens.end(&changed.ended);
        match change {
            Change::Authenticate(login) => Ok(Reply::Auth(Some(tokens.add(index, login.simple_token, &login.name)))),
            _ => Ok(Reply::Auth(None)),
        }
    }

    fn keep_row(&mut self, (name, row): RowChange) {
        match row {
            Some(row) => self.writer.sys_put(&name, row),
            None => self.writer.sys_remove(&name),
        }
    }
}

/// Loads the users and roles from a store.
///
/// # Errors
/// When a record can't be read.
pub fn recover(store: &Store, auth: &Auth) -> Result<(), StorageError> {
    if auth.recover(store.sys_scan(ROWS)?) { Ok(()) } else { Err(DAMAGED) }
}

const DAMAGED: StorageError = StorageError::Damaged { what: "a user or role record" };

#[cfg(test)]
mod tests {
    use kuorum_proto::authpb::{Permission, UserAddOptions, permission};
    use kuorum_proto::etcdserverpb::{
        AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
        AuthUserRevokeRoleRequest, InternalAuthenticateRequest, PutRequest,
    };
    use kuorum_store::mvcc::filter::Floor;
    use kuorum_store::mvcc::{self, AppliedMark, MvccOptions};
    use kuorum_store::storage::Storage;
    use kuorum_wal::{EntryKind, LogEntry, Term};

    use super::*;
    use crate::alarm::Alarms;
    use crate::apply::Asked;
    use crate::auth::token::{Known, Lookup};
    use crate::cluster::Members;
    use crate::command::Judgement;
    use crate::lease::Leases;
    use crate::policy::plugins::Registry;

    struct Member {
        _dir: tempfile::TempDir,
        store: Store,
        applier: Applier,
        auth: Auth,
        tokens: Tokens,
        applied: AppliedMark,
    }

    impl Member {
        fn new() -> Member {
            let dir = tempfile::tempdir().unwrap();
            let floor = Floor::new();
            let storage = Storage::open(&dir.path().join("store"), floor.filters()).unwrap();
            let (store, writer, applied) =
                mvcc::open(storage, floor, MvccOptions::new(dir.path().join("index"), 100)).unwrap();
            let members = Members::new(Vec::new());
            let applier = Applier::new(writer, Leases::new(1), Alarms::default(), members, Registry::default());
            let (auth, tokens) = (Auth::default(), Tokens::new(1_000));
            let applier = applier.guarded_by(&auth, Some(tokens.clone()));
            Member { _dir: dir, store, applier, auth, tokens, applied }
        }

        /// Applies a command in the open batch.
        fn apply(&mut self, command: Command, author: &Author) -> Result<Reply, Refusal> {
            self.applied.index = self.applied.index.next();
            let data = command.encode(0, Judgement { author: author.clone(), ..Judgement::default() });
            let entry = LogEntry { term: Term::new(1), index: self.applied.index, kind: EntryKind::Normal, data };
            self.applier.apply(entry, Asked::Here).unwrap()
        }

        fn change(&mut self, change: Change, author: &Author) {
            self.apply(Command::Auth(Box::new(change)), author).unwrap();
        }

        fn commit(&mut self) {
            self.applier.commit(self.applied).unwrap();
        }

        fn known(&self, user: &str) -> Author {
            Author { user: user.to_owned(), revision: self.auth.see().revision() }
        }

        /// Root, and Ann who may write `a`.
        fn with_ann() -> Member {
            let mut member = Member::new();
            let nobody = Author::default();
            let permission =
                Permission { perm_type: permission::Type::Write.into(), key: "a".into(), ..Permission::default() };
            member.change(add_user("root"), &nobody);
            member.change(grant("root", "root"), &nobody);
            member.change(add_user("ann"), &nobody);
            member.change(Change::AddRole(AuthRoleAddRequest { name: "writer".into() }), &nobody);
            let grants = AuthRoleGrantPermissionRequest { name: "writer".into(), perm: Some(permission) };
            member.change(Change::GrantPermission(grants), &nobody);
            member.change(grant("ann", "writer"), &nobody);
            member.change(Change::Enable, &nobody);
            member.commit();
            member
        }
    }

    fn add_user(name: &str) -> Change {
        let options = Some(UserAddOptions { no_password: false });
        Change::AddUser(AuthUserAddRequest { name: name.to_owned(), options, ..AuthUserAddRequest::default() })
    }

    fn grant(user: &str, role: &str) -> Change {
        Change::GrantRole(AuthUserGrantRoleRequest { user: user.to_owned(), role: role.to_owned() })
    }

    fn put(key: &str) -> Command {
        Command::Put(PutRequest { key: key.to_owned().into(), ..PutRequest::default() })
    }

    #[test]
    fn an_entry_is_judged_by_the_users_as_of_that_entry() {
        let mut member = Member::with_ann();
        let ann = member.known("ann");
        assert!(member.apply(put("a"), &ann).is_ok());
        assert_eq!(member.apply(put("b"), &ann), Err(Refused::Denied.into()));
        assert_eq!(member.apply(put("a"), &Author::default()), Err(Refused::NoName.into()));
        // A token from before a restore may name a later revision.
        let later = Author { revision: ann.revision + 1, ..ann.clone() };
        assert_eq!(member.apply(put("a"), &later), Err(Refused::OldRevision.into()));
        let root = member.known("root");
        let revoke = AuthUserRevokeRoleRequest { name: "ann".into(), role: "writer".into() };
        member.change(Change::RevokeRole(revoke), &root);
        // Authorized before the revocation, and applied after it in the same batch.
        assert_eq!(member.apply(put("a"), &ann), Err(Refused::OldRevision.into()));
        assert!(member.apply(put("b"), &Author::cluster()).is_ok());
        member.commit();
        assert_eq!(member.apply(put("a"), &member.known("ann")), Err(Refused::Denied.into()));
    }

    #[test]
    fn what_a_reader_saw_counts_until_users_change() {
        let mut member = Member::with_ann();
        let root = member.known("root");
        let seen = member.auth.see();
        assert!(member.auth.still_counts(&seen));
        member.change(add_user("bob"), &root);
        // The batch is not visible yet.
        assert!(member.auth.still_counts(&seen) && member.auth.see().revision() == seen.revision());
        member.commit();
        assert!(!member.auth.still_counts(&seen) && member.auth.still_counts(&member.auth.see()));
        member.change(Change::Disable, &root);
        assert!(member.auth.is_enabled());
        member.commit();
        assert!(!member.auth.is_enabled());
    }

    #[test]
    fn a_store_gives_its_users_back() {
        let member = Member::with_ann();
        let again = Auth::default();
        recover(&member.store, &again).unwrap();
        assert_eq!(*again.see(), *member.auth.see());
        let (ann, state) = (member.known("ann"), again.see());
        let leases = Leases::new(1);
        let check = Check::new(&state, &ann, &leases);
        assert_eq!(check.keys(Access::Write, b"a", b""), Ok(()));
        assert_eq!(check.keys(Access::Read, b"a", b""), Err(Refused::Denied));
        assert!(again.is_enabled());
    }

    #[test]
    fn a_login_gives_a_token_that_ends_with_the_password() {
        let mut member = Member::with_ann();
        let (ann, root) = (member.known("ann"), member.known("root"));
        let login = || {
            let login =
                InternalAuthenticateRequest { name: "ann".into(), simple_token: "abc".into(), ..Default::default() };
            Command::Auth(Box::new(Change::Authenticate(login)))
        };
        let Ok(Reply::Auth(Some(token))) = member.apply(login(), &ann) else { panic!("no token") };
        assert_eq!(token, format!("abc.{}", member.applied.index));
        assert_eq!(member.tokens.user_of(&token, member.applied.index, 1, Lookup::Use), Known::User("ann".into()));
        let password =
            kuorum_proto::etcdserverpb::AuthUserChangePasswordRequest { name: "ann".into(), ..Default::default() };
        member.change(Change::SetPassword(password), &root);
        assert_eq!(member.tokens.user_of(&token, member.applied.index, 1, Lookup::Use), Known::Nobody);
        // The login was verified against the old password.
        assert_eq!(member.apply(login(), &ann), Err(Refused::OldRevision.into()));
    }
}
