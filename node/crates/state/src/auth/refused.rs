//! Why users and roles are not changed, or a request is not allowed.

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refused {
    // Who asks.
    /// Nobody is named, or a user without a name.
    NoName,
    /// The token is forged, too old, or of a user who changed since.
    BadToken,
    /// The author was known at an older auth revision. Clients get a new token and try again.
    OldRevision,
    Denied,

    // Logging in.
    NotEnabled,
    /// Nobody is told whether the user or the password is wrong.
    WrongPassword,
    /// A user who can be known by a certificate alone.
    PasswordOfNone,
    PasswordTooLong,
    /// A hash that was sent in place of a password is no base64.
    BadHash,
    /// This member has a public key alone.
    CannotSign,

    // Users and roles.
    NoRootUser,
    NoRootRole,
    UserExists,
    NoUser,
    NoRoleName,
    RoleExists,
    NoRole,
    RoleNotGranted,
    NoPermission,
    PermissionNotGranted,
    /// It would leave the cluster without anybody who can change users, or permits nothing.
    BadChange,
    NameTooLong,
}
