// An admission plugin that misbehaves, or calls the host, as the key of the first operation says.
package main

import (
	"cmp"
	"fmt"
	"os"
	"strings"
	"time"

	"kuorum/sdk/admission"
	"kuorum/sdk/host"
)

type probe struct{ hoard [][]byte }

func (p *probe) Check(request admission.Request) (admission.Verdict, error) {
	switch firstKey(request) {
	case "/loop":
		for {
		}
	case "/memory":
		for {
			p.hoard = append(p.hoard, make([]byte, 16<<20))
		}
	case "/recursion":
		descend(0)
	case "/flood":
		for {
			fmt.Println("a flood of output from the plugin")
		}
	case "/block":
		time.Sleep(time.Hour)
	case "/panic":
		panic("boom")
	case "/wasi":
		fmt.Println("hello from the plugin")
		_, err := os.Open("/etc/passwd")
		return admission.Warn(fmt.Sprintf("%d %t", time.Now().UnixMilli(), err != nil)), nil
	case "/host":
		return callHost()
	case "/local":
		return localTime(string(host.Value(0)), request.Ctx.Now)
	case "/within":
		isWithin, err := host.Within(string(host.Value(0)), request.Ctx.Now)
		return admission.Warn(fmt.Sprint(isWithin)), err
	case "/backup":
		return admission.Warn(lastBackup()), nil
	case "/touches":
		return admission.Warn(touches(request.Ops[1:], string(host.Value(0)))), nil
	case "/request":
		return admission.Warn(fields(request)), nil
	}
	return admission.Allow(), nil
}

func firstKey(request admission.Request) string {
	if len(request.Ops) > 0 {
		switch op := request.Ops[0].(type) {
		case admission.Put:
			return string(op.Key)
		case admission.Delete:
			return string(op.Key)
		}
	}
	return ""
}

func descend(depth int) int { return descend(depth+1) + 1 }

func callHost() (admission.Verdict, error) {
	limit, err := host.Get("/limits/a")
	if err != nil {
		return admission.Verdict{}, err
	}
	if limit == nil {
		return admission.Warn("/limits/a does not exist"), nil
	}
	host.Log(host.Info, "read a limit", "limit", string(limit.Value))
	host.Count("reads", 1)
	return admission.Warn(fmt.Sprintf("%s %d", limit.Value, len(host.Value(0)))), nil
}

func localTime(zone string, now time.Time) (admission.Verdict, error) {
	at, err := host.Local(zone, now)
	_, offsetSeconds := at.Zone()
	weekday := cmp.Or(int(at.Weekday()), 7)
	text := fmt.Sprint(at.Year(), int(at.Month()), at.Day(), at.Hour(), at.Minute(), at.Second(), weekday, offsetSeconds)
	return admission.Warn(text), err
}

func lastBackup() string {
	backup := host.LastVerifiedBackup()
	if backup == nil {
		return "none"
	}
	return fmt.Sprint(backup.Revision, backup.Taken.UnixMilli(), backup.Age.Milliseconds())
}

func touches(ops []admission.Op, prefix string) string {
	var answers []string
	for _, op := range ops {
		answers = append(answers, fmt.Sprint(op.Touches(prefix)))
	}
	return strings.Join(answers, " ")
}

func fields(request admission.Request) string {
	ctx, space := request.Ctx, request.Space
	all := []any{
		ctx.Now.UnixMilli(), ctx.Seed, ctx.Revision, ctx.CompactRevision, ctx.RaftTerm, ctx.RaftIndex, ctx.Member,
		ctx.Leader, ctx.PolicyEpoch, request.User, strings.Join(request.Roles, " "), request.CertCN, request.Peer,
		request.Conditional, space.DBBytes, space.InUseBytes, space.QuotaBytes,
	}
	for _, op := range request.Ops {
		switch op := op.(type) {
		case admission.Put:
			all = append(all, string(op.Key), op.ValueBytes, op.Lease, op.PrevKV)
		case admission.Delete:
			all = append(all, string(op.Key), string(op.RangeEnd))
		}
	}
	return strings.TrimSpace(fmt.Sprintln(all...))
}

func init() { admission.Register[probe]() }

func main() {}
