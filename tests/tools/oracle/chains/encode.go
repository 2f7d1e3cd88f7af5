package main

// Certificates are encoded here, because crypto/x509 refuses to write most of the flawed ones.

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/asn1"
	"maps"
	"slices"
	"time"
)

// The tags of the kinds of names in a SAN.
const (
	emailName = 0x81
	dnsName   = 0x82
	uriName   = 0x86
	ipName    = 0x87
	dirName   = 0xa4
)

// The last arcs of the extensions below 2.5.29.
const (
	subjectKeyID      = "14"
	keyUsage          = "15"
	altNames          = "17"
	basicConstraints  = "19"
	nameConstraints   = "30"
	policies          = "32"
	policyMappings    = "33"
	issuerKeyID       = "35"
	policyConstraints = "36"
	extendedUsage     = "37"
	inhibitAnyPolicy  = "54"
)

type key struct {
	kind string
	crypto.Signer
}

// A draft is a certificate that is not signed yet.
type draft struct {
	role        string
	version     int
	serial      int64
	subject     []byte
	from, until time.Time
	key         key
	// Encoded extensions, by a name that lets a later one replace an earlier one.
	extensions map[string][]byte
	hash       crypto.Hash
	// The salt length of RSA-PSS. 0 stands for PKCS#1 v1.5.
	salt int
}

func tagged(tag byte, parts ...[]byte) []byte {
	return must(asn1.Marshal(asn1.RawValue{
		Class: int(tag >> 6), IsCompound: tag&0x20 != 0, Tag: int(tag & 0x1f), Bytes: bytes.Join(parts, nil),
	}))
}

func sequence(parts ...[]byte) []byte { return tagged(0x30, parts...) }

func text(tag byte, value string) []byte { return tagged(tag, []byte(value)) }

func encoded(value any) []byte { return must(asn1.Marshal(value)) }

func oid(dotted string) []byte { return tagged(6, must(must(x509.ParseOID(dotted)).MarshalBinary())) }

func commonName(value []byte) []byte { return sequence(tagged(0x31, sequence(oid("2.5.4.3"), value))) }

func extension(id string, isCritical bool, value []byte) []byte {
	if isCritical {
		return sequence(oid(id), encoded(true), tagged(4, value))
	}
	return sequence(oid(id), tagged(4, value))
}

func (d *draft) set(arc string, isCritical bool, value []byte) {
	d.extensions[arc] = extension("2.5.29."+arc, isCritical, value)
}

func (d *draft) copy(role string) *draft {
	other := *d
	other.role, other.extensions = role, maps.Clone(d.extensions)
	return &other
}

func (d *draft) signedBy(issuer *draft) []byte {
	algorithm, options := d.algorithm(issuer.key)
	var fields [][]byte
	if d.version > 1 {
		fields = append(fields, tagged(0xa0, encoded(d.version-1)))
	}
	fields = append(fields, encoded(d.serial), algorithm, issuer.subject,
		sequence(encoded(d.from.UTC()), encoded(d.until.UTC())), d.subject, must(x509.MarshalPKIXPublicKey(d.key.Public())))
	if d.version == 3 && len(d.extensions) > 0 {
		var list [][]byte
		for _, name := range slices.Sorted(maps.Keys(d.extensions)) {
			list = append(list, d.extensions[name])
		}
		fields = append(fields, tagged(0xa3, sequence(list...)))
	}
	signed := sequence(fields...)
	signature := must(crypto.SignMessage(issuer.key.Signer, rand.Reader, signed, options))
	return sequence(signed, algorithm, tagged(3, []byte{0}, signature))
}

func (d *draft) algorithm(signer key) ([]byte, crypto.SignerOpts) {
	arcs := map[crypto.Hash]struct{ rsa, ecdsa, hash string }{
		crypto.SHA1:   {"5", "1", "1.3.14.3.2.26"},
		crypto.SHA224: {"14", "3.1", "2.16.840.1.101.3.4.2.4"},
		crypto.SHA256: {"11", "3.2", "2.16.840.1.101.3.4.2.1"},
		crypto.SHA384: {"12", "3.3", "2.16.840.1.101.3.4.2.2"},
		crypto.SHA512: {"13", "3.4", "2.16.840.1.101.3.4.2.3"},
	}[d.hash]
	switch private := signer.Signer.(type) {
	case *ecdsa.PrivateKey:
		return sequence(oid("1.2.840.10045.4." + arcs.ecdsa)), d.hash
	case *rsa.PrivateKey:
		if d.salt == 0 || d.salt+d.hash.Size()+2 > private.Size() {
			return sequence(oid("1.2.840.113549.1.1."+arcs.rsa), asn1.NullBytes), d.hash
		}
		hash := sequence(oid(arcs.hash), asn1.NullBytes)
		mask := sequence(oid("1.2.840.113549.1.1.8"), hash)
		parameters := sequence(tagged(0xa0, hash), tagged(0xa1, mask), tagged(0xa2, encoded(d.salt)))
		return sequence(oid("1.2.840.113549.1.1.10"), parameters), &rsa.PSSOptions{SaltLength: d.salt, Hash: d.hash}
	default:
		return sequence(oid("1.3.101.112")), crypto.Hash(0)
	}
}
