//! Fails a job of the Helm chart at once if the cluster does not take it for root. Kubernetes would otherwise repeat
//! the job for minutes.
//!
//! As with [`super::rollout`], the chart asks for this by a variable, which an older image ignores.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use kuorum_base::environment::nonempty_variable;
use kuorum_client::access::TlsFlags;
use kuorum_client::connection::{ClusterEndpoints, MemberConnection};
use kuorum_client::login::{Login, WrongPassword};
use kuorum_client::output;
use kuorum_proto::kuorum::v1::IdentityRequest;
use kuorum_proto::kuorum::v1::monitor_client::MonitorClient;

use super::rollout::FINAL_FAILURE;

/// Holds the chart's advice for a refused login. Only the chart knows the Secret, and whether it has restored.
const ADVICE_VARIABLE: &str = "KUORUM_CHART_LOGIN_ADVICE";
const TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the job's exit code if the cluster refuses its login. Any other error is left to the job's command.
pub(super) fn check() -> Option<ExitCode> {
    let advice = nonempty_variable(ADVICE_VARIABLE)?;
    let endpoint = nonempty_variable("KUORUM_ENDPOINTS")?;
    let refusal = kuorum_client::block_on(find_refusal(&endpoint)).ok()??;

    output::say(&format!("kuorum: {refusal}. {advice}"));
    Some(ExitCode::from(FINAL_FAILURE))
}

/// Logs in, and says why that does not make the job root. Returns `None` if it does, or if authentication is off.
async fn find_refusal(endpoint: &str) -> Result<Option<&'static str>> {
    let access = TlsFlags::default().resolve()?;
    let members =
        ClusterEndpoints { endpoints: vec![endpoint.to_owned()], access, login: Login::Variable, timeout: TIMEOUT };
    let connection = match MemberConnection::to(&members, endpoint).await {
        Ok(connection) => connection,
        Err(error) if error.is::<WrongPassword>() => {
            return Ok(Some("the job can't log in, because the cluster refuses its user name or password"));
        }
        Err(error) => return Err(error),
    };

    let mut monitor = MonitorClient::new(connection.service.clone());
    let identity = connection.in_time(monitor.identity(IdentityRequest::default())).await??.into_inner();
    if identity.auth_enabled && !identity.is_root {
        return Ok(Some("authentication is on, and the job does not log in as a root user"));
    }
    Ok(None)
}
