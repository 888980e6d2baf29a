module checker

go 1.27.0

require (
	filippo.io/torchwood v0.11.0
	golang.org/x/mod v0.44.0
)

require (
	golang.org/x/crypto v0.62.0 // indirect
	golang.org/x/sync v0.25.0 // indirect
)
