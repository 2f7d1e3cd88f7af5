//! `kuorum status`, `kuorum top`, the alerts and the dashboard.

mod dashboard;
mod drills;
mod inhibition;
mod status_and_top;
mod waiting_members;
