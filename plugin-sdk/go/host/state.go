package host

import (
	"encoding/json"
	"fmt"
)

// The host's limit, from policy.wit.
const stateBytesMax = 16 << 10

// State decodes the state that an earlier call has set into the pointer value. Without a state, it leaves the value as it is.
// Only compaction, quota and backup schedules may call it.
func State(value any) error {
	text := getState()
	if text == "" {
		return nil
	}
	if err := json.Unmarshal([]byte(text), value); err != nil {
		return fmt.Errorf("the stored state does not fit %T: %w", value, err)
	}
	return nil
}

// SetState adds the state for later calls to the result of this one. Only exported fields are kept, and nil clears the state.
func SetState(value any) error {
	text, err := json.Marshal(value)
	if err != nil {
		return fmt.Errorf("the new state is not JSON: %w", err)
	}
	if len(text) > stateBytesMax {
		return fmt.Errorf("the new state is too large: it has %d bytes, and the limit is %d KiB", len(text), stateBytesMax>>10)
	}
	setState(string(text))
	return nil
}
