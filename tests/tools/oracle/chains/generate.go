package main

// Each chain begins as a valid one with a root of its own. Then it gets a few changes, of which some are flaws. The generator
// does not know which: the verdicts come from the servers.

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	secure "crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

const (
	year       = 365 * 24 * time.Hour
	clientAuth = "1.3.6.1.5.5.7.3.2"
	serverAuth = "1.3.6.1.5.5.7.3.1"
	anyPolicy  = "2.5.29.32.0"
	// The serial number that revoked.crl lists.
	revokedSerial = 0x8001
)

type generator struct {
	*rand.Rand
	keys  []key
	now   time.Time
	roots []byte
	// The changes of the chain that is being made.
	story []string
}

func generate(dir string, seed uint64, count int) {
	g := &generator{Rand: rand.New(rand.NewPCG(seed, 0)), keys: newKeys(), now: time.Now()}
	var chains []chain
	for number := range count {
		chains = append(chains, g.chain(number))
	}
	algorithm, moment := sequence(oid("1.3.101.112")), encoded(g.now.UTC())
	list := sequence(encoded(1), algorithm, commonName(text(12, "crl")), moment, sequence(sequence(encoded(revokedSerial), moment)))
	for name, contents := range map[string][]byte{
		"roots.pem":   g.roots,
		"revoked.crl": sequence(list, algorithm, tagged(3, make([]byte, 65))),
		"chains.json": must(json.Marshal(chains)),
	} {
		check(os.WriteFile(filepath.Join(dir, name), contents, 0o600))
	}
}

// newKeys makes the keys that all chains share. Most are of the kinds that are quick to verify.
func newKeys() []key {
	var keys []key
	for _, curve := range append(slices.Repeat([]elliptic.Curve{elliptic.P256()}, 7), elliptic.P384(), elliptic.P521()) {
		keys = append(keys, key{curve.Params().Name, must(ecdsa.GenerateKey(curve, secure.Reader))})
	}
	for _, bits := range []int{1024, 2048, 2048, 2048} {
		keys = append(keys, key{fmt.Sprint("RSA-", bits), must(rsa.GenerateKey(secure.Reader, bits))})
	}
	for range 3 {
		_, private, err := ed25519.GenerateKey(secure.Reader)
		keys = append(keys, key{"Ed25519", must(private, err)})
	}
	return keys
}

func pick[T any](g *generator, choices ...T) T { return choices[g.IntN(len(choices))] }

func (g *generator) oneIn(times int) bool { return g.IntN(times) == 0 }

// some picks up to `most` different choices.
func (g *generator) some(most int, choices ...string) []string {
	g.Shuffle(len(choices), func(i, j int) { choices[i], choices[j] = choices[j], choices[i] })
	return choices[:1+g.IntN(most)]
}

func (g *generator) tell(d *draft, change ...any) {
	g.story = append(g.story, d.role+": "+strings.TrimSpace(fmt.Sprintln(change...)))
}

func (g *generator) draft(role, name string) *draft {
	d := &draft{
		role: role, version: 3, serial: 1 << 20, subject: commonName(text(12, name)), key: pick(g, g.keys...),
		from: g.now.Add(-year), until: g.now.Add(year), extensions: map[string][]byte{},
		hash: pick(g, crypto.SHA256, crypto.SHA256, crypto.SHA256, crypto.SHA384, crypto.SHA512),
	}
	d.salt = pick(g, 0, d.hash.Size())
	if role != "leaf" {
		d.set(basicConstraints, true, sequence(encoded(true)))
	}
	g.tell(d, d.key.kind, d.hash, "salt", d.salt)
	return d
}

func (g *generator) chain(number int) chain {
	g.story = []string{fmt.Sprint("chain ", number)}
	// From the leaf to the root.
	path := []*draft{g.draft("leaf", pick(g, "member", "member", "member", "stranger"))}
	for level := range pick(g, 0, 0, 1, 1, 1, 2, 3) {
		path = append(path, g.draft(fmt.Sprint("ca", level), fmt.Sprint("ca", level, "-", number)))
	}
	path = append(path, g.draft("root", fmt.Sprint("r", number)))
	g.name(path[0])
	switch g.IntN(8) {
	case 0, 1:
		g.constrainNames(pick(g, path[1:]...))
	case 2:
		g.constrainPolicies(path)
	}
	for range pick(g, 0, 1, 1, 1, 2, 2, 3) {
		g.change(pick(g, path...))
	}
	sent := g.issue(path, number)
	version := pick[uint16](g, tls.VersionTLS12, tls.VersionTLS13)
	story := strings.Join(append(g.story, tls.VersionName(version)), "; ")
	return chain{story, sent, must(x509.MarshalPKCS8PrivateKey(path[0].key.Signer)), version}
}

// issue signs a path. It decides what stands in the CA file, and returns what the client sends.
func (g *generator) issue(path []*draft, number int) [][]byte {
	last := len(path) - 1
	var signed [][]byte
	for at, d := range path {
		signed = append(signed, d.signedBy(path[min(at+1, last)]))
	}
	sent, trusted := slices.Clone(signed[:last]), [][]byte{signed[last]}
	at := 1 + g.IntN(last)
	ca, issuer := path[at], path[min(at+1, last)]
	switch g.IntN(24) {
	case 0, 1:
		g.tell(path[0], "pinned")
		trusted = signed[:1]
	case 2:
		g.tell(ca, "trusted alone")
		trusted = signed[at : at+1]
	case 3:
		g.tell(ca, "missing")
		sent, trusted = slices.Concat(signed[:at], signed[at+1:]), signed[max(at+1, last):]
	case 4, 5:
		g.tell(path[last], "sent too")
		sent = signed
	case 6:
		g.tell(path[last], "sent, and not trusted")
		sent, trusted = signed, nil
	case 7, 8, 9, 10:
		// Another certificate of the same CA, as after a renewal or a change of keys.
		twin := ca.copy("twin of " + ca.role)
		g.change(twin)
		if g.oneIn(3) {
			twin.key = pick(g, g.keys...)
		}
		if at == last {
			trusted = slices.Insert(trusted, g.IntN(2), twin.signedBy(twin))
		} else {
			sent = append(sent, twin.signedBy(issuer))
		}
	case 11, 12, 13:
		other := g.draft("cross-signer", fmt.Sprint("x", number))
		g.change(other)
		sent = append(sent, ca.copy("").signedBy(other), other.signedBy(path[last]))
		trusted = append(trusted[:g.IntN(2)], other.signedBy(other))
		g.tell(ca, "cross-signed, roots:", len(trusted))
	case 14:
		at = g.IntN(last)
		g.tell(path[at], "damaged signature")
		sent[at][len(sent[at])-1] ^= 1
	}
	g.Shuffle(len(sent)-1, func(i, j int) { sent[i+1], sent[j+1] = sent[j+1], sent[i+1] })
	for _, der := range trusted {
		// No server starts with a CA file that it cannot parse.
		if _, err := x509.ParseCertificate(der); err == nil {
			g.roots = append(g.roots, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})...)
		}
	}
	return sent
}

// name gives a certificate SANs. DNS names come only with the loopback address, so that no server asks a name server.
func (g *generator) name(d *draft) {
	names := g.some(3, "dns:m0.etcd", "dns:m0.etcd", "dns:*.etcd", "dns:M0.ETCD", "dns:a.m0.etcd", "dns:m*.etcd", "dns:m0.etcd.",
		"dns:m1.etcd", "dns:m0.xetcd", "ip:\x0a\x01\x02\x03", "ip:"+strings.Repeat("\xfd", 16), "email:ann@etcd",
		"email:bob@mail.etcd", "email:ann", "uri:spiffe://m0.etcd:1/a", "uri:urn:etcd", "uri:https://10.1.2.3/")
	if slices.ContainsFunc(names, func(name string) bool { return strings.HasPrefix(name, "dns:") }) || g.oneIn(2) {
		names = append(names, "ip:\x7f\x00\x00\x01")
	}
	g.tell(d, fmt.Sprintf("names %+q", names))
	d.set(altNames, g.oneIn(5), sequence(generalNames(names)...))
}

func generalNames(names []string) (list [][]byte) {
	for _, name := range names {
		kind, value, _ := strings.Cut(name, ":")
		if kind == "dir" {
			list = append(list, tagged(dirName, commonName(text(12, value))))
		} else {
			list = append(list, text(map[string]byte{"email": emailName, "dns": dnsName, "uri": uriName, "ip": ipName}[kind], value))
		}
	}
	return list
}

func (g *generator) constrainNames(d *draft) {
	var parts [][]byte
	for _, tag := range pick(g, []byte{0xa0}, []byte{0xa1}, []byte{0xa0, 0xa1}) {
		names := g.some(3, "dns:etcd", "dns:.etcd", "dns:m0.etcd", "dns:.m0.etcd", "dns:M1.etcd", "dns:other", "dns:",
			"ip:\x7f\x00\x00\x00\xff\x00\x00\x00", "ip:\x0a\x01\x00\x00\xff\xfe\x00\x00", "ip:"+strings.Repeat("\x00", 32),
			"email:etcd", "email:.etcd", "email:ann@ETCD", "uri:.etcd", "uri:other", "dir:member")
		g.tell(d, fmt.Sprintf("%s %+q", map[byte]string{0xa0: "permits", 0xa1: "excludes"}[tag], names))
		var subtrees [][]byte
		for _, name := range generalNames(names) {
			subtrees = append(subtrees, sequence(name))
		}
		parts = append(parts, tagged(tag, subtrees...))
	}
	d.set(nameConstraints, g.oneIn(2), sequence(parts...))
}

func (g *generator) constrainPolicies(path []*draft) {
	const one, other = "1.2.3.1", "2.25.329800735698586629295641978511506172918"
	for _, d := range path {
		if !g.oneIn(8) {
			asserted := g.some(2, one, other, anyPolicy)
			var list [][]byte
			for _, policy := range asserted {
				list = append(list, sequence(oid(policy)))
			}
			g.tell(d, "policies", asserted)
			d.set(policies, g.oneIn(2), sequence(list...))
		}
		if g.oneIn(3) {
			from, to := pick(g, one, other), pick(g, one, other, one, other, anyPolicy)
			g.tell(d, "maps", from, "to", to)
			d.set(policyMappings, true, sequence(sequence(oid(from), oid(to))))
		}
		if !g.oneIn(3) {
			explicit, mapping := pick[byte](g, 0, 0, 1, 2, 3), pick[byte](g, 0, 1, 9)
			g.tell(d, "requires a policy after", explicit, "and inhibits mapping after", mapping)
			d.set(policyConstraints, true, sequence(tagged(0x80, []byte{explicit}), tagged(0x81, []byte{mapping})))
		}
		if g.oneIn(4) {
			after := g.IntN(2)
			g.tell(d, "inhibits anyPolicy after", after)
			d.set(inhibitAnyPolicy, true, encoded(after))
		}
	}
}

// change alters one property of a certificate.
func (g *generator) change(d *draft) {
	switch g.IntN(13) {
	case 0:
		d.version = pick(g, 1, 1, 2)
		g.tell(d, "version", d.version)
	case 1:
		d.from, d.until = pick(g, d.from, time.Time{}, time.Unix(-1e8, 0), g.now.Add(year/2)),
			pick(g, d.until, g.now.Add(-time.Hour), g.now.Add(200*year))
		g.tell(d, "valid from", d.from.Year(), "for", d.until.Sub(g.now))
	case 2:
		d.hash, d.salt = pick(g, crypto.SHA1, crypto.SHA224, crypto.SHA512, d.hash), pick(g, 0, 20, d.salt)
		g.tell(d, d.hash, "salt", d.salt)
	case 3:
		g.tell(d, "no basic constraints")
		delete(d.extensions, basicConstraints)
	case 4:
		isCA := g.oneIn(2)
		g.tell(d, "CA", isCA)
		d.set(basicConstraints, g.oneIn(2), sequence(encoded(isCA)))
	case 5:
		length := pick(g, 0, 0, 1, 2, 300)
		g.tell(d, "path length", length)
		d.set(basicConstraints, true, sequence(encoded(true), encoded(length)))
	case 6:
		bits := pick[byte](g, 0x00, 0x02, 0x04, 0x20, 0x80, 0x86)
		g.tell(d, fmt.Sprintf("key usage %#x", bits))
		d.set(keyUsage, true, tagged(3, []byte{1, bits}))
	case 7, 8:
		usages := g.some(2, clientAuth, serverAuth, "2.5.29.37.0", "1.3.6.1.4.1.311.10.3.3", "2.999.1")
		var list [][]byte
		for _, usage := range usages {
			list = append(list, oid(usage))
		}
		g.tell(d, "usages", usages)
		d.set(extendedUsage, g.oneIn(3), sequence(list...))
	case 9:
		id, isCritical := pick(g, "1.2.3.4", "2.999.1", "2.5.29.18", "2.5.29.31", "1.3.6.1.5.5.7.1.1"), g.oneIn(2)
		g.tell(d, "extension", id, "critical", isCritical)
		d.extensions[id] = extension(id, isCritical, sequence())
	case 10:
		g.name(d)
	case 11:
		d.serial = pick[int64](g, 0, -5, revokedSerial, revokedSerial)
		g.tell(d, "serial", d.serial)
	case 12:
		g.oddity(d)
	}
}

// oddity gives a certificate something that tests the parser.
func (g *generator) oddity(d *draft) {
	kind := g.IntN(8)
	g.tell(d, "oddity", kind)
	switch kind {
	case 0:
		d.extensions["once"] = extension("1.2.3.5", false, sequence())
		d.extensions["twice"] = d.extensions["once"]
	case 1:
		d.set(subjectKeyID, g.oneIn(2), text(4, "id"))
	case 2:
		d.set(issuerKeyID, g.oneIn(2), sequence(text(0x80, "another id")))
	case 3:
		d.set(altNames, g.oneIn(2), sequence(generalNames([]string{pick(g, "dir:x", "ip:\x7f", "dns:\xfc", "uri::", "uri://a..b")})...))
	case 4:
		d.set(nameConstraints, false, pick(g, sequence(), sequence(tagged(0xa0, sequence(text(dnsName, "a..b"))))))
	case 5:
		d.set(pick(g, basicConstraints, keyUsage, extendedUsage, policies), false, text(4, "wrong type"))
	default:
		if d.role == "leaf" {
			d.subject = commonName(pick(g, text(19, "member"), text(19, "a_b"), text(20, "Z\xfcrich"), text(12, "Z\xfcrich"),
				text(30, "\x00m\x00e\x00m\x00b\x00e\x00r"), text(26, "member")))
		}
	}
}
