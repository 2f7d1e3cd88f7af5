module kuorum/sdk

// A plugin must name at least this version, so a higher one would break existing plugins when they update the SDK.
go 1.24
