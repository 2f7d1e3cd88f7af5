apiVersion: v2
name: kuorum
description: A replicated key-value store that speaks the etcd v3.7 API
type: application
# `make package` sets both. appVersion is the tag of the image.
version: 0.0.0
appVersion: unpackaged
