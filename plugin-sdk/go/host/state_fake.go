//go:build !wasip1

package host

func getState() string { return Fake.State }

func setState(text string) {
	if text == "null" {
		text = ""
	}
	Fake.State = text
}
