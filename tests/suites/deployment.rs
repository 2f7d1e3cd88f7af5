//! Packages, the Helm chart and kubeadm. Most of these tests are the Python scripts in `deployment/`.

mod chart_members;
