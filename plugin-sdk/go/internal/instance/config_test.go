package instance

import (
	"errors"
	"net/netip"
	"testing"

	"kuorum/sdk"
)

type rule struct {
	Max uint8 `json:"max"`
}

type settings struct {
	rule
	Rules []rule          `json:"rules,omitempty"`
	Users map[string]rule `json:"users,omitzero"`
	Peer  *netip.Addr     `json:"peer"`
	ID    uint64          `json:"id,string,omitempty"`
	Cache int             `json:"-"`
}

func (s *settings) Validate() []sdk.FieldError {
	if s.Max == 0 {
		return []sdk.FieldError{{Path: "max", Message: "must be positive"}}
	}
	return nil
}

func (s *settings) Init() error { return errors.New("initialized") }

func TestMistakesAreToldByPath(t *testing.T) {
	for _, test := range [][2]string{
		{`{"max": 1, "peer": null}`, "initialized"},
		{`{"max": 1, "peer": "::1", "id": "7", "rules": [ {"max": 2} ]}`, "initialized"},
		{` `, ".: missing field `max`"},
		{`[]`, ".: expected an object, not array"},
		{`null`, ".: expected an object, not null"},
		{`{"max": 1} x`, ".: invalid character 'x' after top-level value"},
		{`{"Max": 1}`, "Max: unknown field `Max`; .: missing field `max`"},
		{`{"max": 1, "Cache": 1}`, "Cache: unknown field `Cache`"},
		{`{"max": null }`, "max: expected uint8, not null"},
		{`{"max": 0}`, "max: must be positive"},
		{`{"max": 1, "rules": {}}`, "rules: expected a list, not object"},
		{`{"max": 1, "rules": [{"max": 1}, {"max": 256}]}`, "rules[1].max: expected uint8, not number 256"},
		{`{"max": 1, "users": {"alice": {}}}`, "users.alice: missing field `max`"},
	} {
		if err := Configure(new(settings), test[0]); err == nil || err.Error() != test[1] {
			t.Errorf("%s: got %v, want %s", test[0], err, test[1])
		}
	}
}
