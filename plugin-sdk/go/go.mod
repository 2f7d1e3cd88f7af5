module kuorum/sdk

go 1.24
