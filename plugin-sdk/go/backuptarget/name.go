package backuptarget

import (
	"fmt"
	"strconv"
	"strings"
	"unicode/utf8"
)

// A blob has the same name as with the Rust SDK, so each reads the other's backups:
//
//	<id>@<revision>@<raft index>@<cluster, hexadecimal>@<format>@<base, empty for a full backup>
func nameOf(meta Meta) string {
	return prefixOf(meta.ID) + strconv.FormatInt(meta.Revision, 10) + "@" + strconv.FormatUint(meta.RaftIndex, 10) + "@" +
		strconv.FormatUint(meta.Cluster, 16) + "@" + escape(meta.Format) + "@" + escape(meta.Base)
}

func prefixOf(id string) string { return escape(id) + "@" }

// A backup has only one name. So a part that does not parse needs no check of its own: it fails the final comparison.
func metaOf(name string) (Meta, bool) {
	parts := strings.Split(name, "@")
	if len(parts) != 6 {
		return Meta{}, false
	}
	meta := Meta{ID: unescape(parts[0]), Format: unescape(parts[4]), Base: unescape(parts[5])}
	meta.Revision, _ = strconv.ParseInt(parts[1], 10, 64)
	meta.RaftIndex, _ = strconv.ParseUint(parts[2], 10, 64)
	meta.Cluster, _ = strconv.ParseUint(parts[3], 16, 64)
	return meta, nameOf(meta) == name
}

func escape(text string) string {
	escaped := make([]byte, 0, len(text))
	for _, b := range []byte(text) {
		if 'a' <= b && b <= 'z' || 'A' <= b && b <= 'Z' || '0' <= b && b <= '9' || b == '-' || b == '_' || b == '.' {
			escaped = append(escaped, b)
		} else {
			escaped = fmt.Appendf(escaped, "%%%02x", b)
		}
	}
	return string(escaped)
}

// The result is empty for a malformed text.
func unescape(text string) string {
	if !strings.Contains(text, "%") {
		return text
	}
	plain, err := strconv.Unquote(`"` + strings.ReplaceAll(text, "%", `\x`) + `"`)
	if err != nil || !utf8.ValidString(plain) {
		return ""
	}
	return plain
}
