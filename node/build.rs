//! Finds the commit that is being built. Only this crate depends on it, so a commit rebuilds no other.

use std::path::Path;
use std::process::Command;

/// Overrides the commit, for builds from a source archive.
const VARIABLE: &str = "KUORUM_GIT_SHA";

fn main() {
    println!("cargo:rerun-if-env-changed={VARIABLE}");
    let named = std::env::var(VARIABLE).ok().filter(|commit| !commit.trim().is_empty());
    let commit = named.or_else(commit_of_checkout).unwrap_or_else(|| "unknown".to_owned());
    println!("cargo:rustc-env=KUORUM_COMMIT={}", commit.split_whitespace().collect::<Vec<_>>().join("-"));
}

fn commit_of_checkout() -> Option<String> {
    // Without this check git would search the parent directories, and find the repository of another project.
    if !Path::new("../.git").exists() {
        return None;
    }
    let branch = git(&["symbolic-ref", "--quiet", "HEAD"]);
    // A branch that is packed has no file until its next commit, which the reflog shows.
    for name in ["HEAD", "logs/HEAD", "packed-refs", "reftable"].into_iter().chain(branch.as_deref()) {
        // A missing path would run this script again in every build.
        if let Some(path) = git(&["rev-parse", "--git-path", name]).filter(|path| Path::new(path).exists()) {
            println!("cargo:rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "--short=12", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
