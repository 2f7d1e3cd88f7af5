//! Errors of authentication, authorization and RBAC changes.

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AuthError {
    // The caller.
    /// The request is anonymous, or a user name is empty.
    NoName,
    /// The token is forged or expired, or its user has changed since.
    BadToken,
    /// The author was authenticated at an older auth revision. Clients get a new token and retry.
    OldRevision,
    Denied,

    // Logging in.
    NotEnabled,
    /// Does not reveal whether the user name or the password is wrong.
    WrongPassword,
    /// The user has no password, and can authenticate only by client certificate.
    PasswordOfNone,
    PasswordTooLong,
    /// The password hash in the request is not base64.
    BadHash,
    /// This member has only the public JWT key.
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
    /// The change would leave the cluster without a root user, or grants an empty range.
    BadChange,
    NameTooLong,
}
