package instance

import (
	"cmp"
	"encoding"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"

	"kuorum/sdk"
)

// Configure decodes and validates a configuration into a new plugin, and then initializes it.
func Configure(plugin any, config string) error {
	var messages []string
	for _, mistake := range Parse(plugin, config) {
		messages = append(messages, mistake.Error())
	}
	if messages != nil {
		return sdk.Permanent(strings.Join(messages, "; "))
	}
	if initializer, ok := plugin.(sdk.Initializer); ok {
		return initializer.Init()
	}
	return nil
}

// Parse decodes a configuration into a new plugin, or returns its mistakes. An empty text counts as an empty object.
func Parse(plugin any, config string) []sdk.FieldError {
	text := []byte(cmp.Or(strings.TrimSpace(config), "{}"))
	var found mistakes
	found.check("", text, reflect.TypeOf(plugin).Elem())
	if found != nil || !found.decode("", text, plugin) {
		return found
	}
	if validator, ok := plugin.(sdk.Validator); ok {
		return validator.Validate()
	}
	return nil
}

// encoding/json alone accepts missing fields, null and names in the wrong case, and its errors have no list indexes.
type mistakes []sdk.FieldError

func (m *mistakes) add(path, message string) {
	*m = append(*m, sdk.FieldError{Path: cmp.Or(strings.TrimPrefix(path, "."), "."), Message: message})
}

func (m *mistakes) check(path string, text []byte, want reflect.Type) {
	kind, value := want.Kind(), reflect.New(want).Interface()
	_, decodesJSON := value.(json.Unmarshaler)
	_, decodesText := value.(encoding.TextUnmarshaler)
	switch {
	case decodesJSON || kind == reflect.Interface:
		m.decode(path, text, value)
	case string(text) == "null":
		if kind != reflect.Pointer {
			m.add(path, "expected "+describe(want)+", not null")
		}
	case decodesText:
		m.decode(path, text, value)
	case kind == reflect.Pointer:
		m.check(path, text, want.Elem())
	case kind == reflect.Struct:
		m.checkStruct(path, text, want)
	case kind == reflect.Map:
		var entries map[string]json.RawMessage
		m.decode(path, text, &entries)
		for _, name := range slices.Sorted(maps.Keys(entries)) {
			m.check(path+"."+name, entries[name], want.Elem())
		}
	case (kind == reflect.Slice || kind == reflect.Array) && text[0] == '[':
		var elements []json.RawMessage
		m.decode(path, text, &elements)
		if kind == reflect.Array && len(elements) != want.Len() {
			m.add(path, fmt.Sprintf("expected %d elements, not %d", want.Len(), len(elements)))
		}
		for i, element := range elements {
			m.check(fmt.Sprintf("%s[%d]", path, i), element, want.Elem())
		}
	default:
		m.decode(path, text, value)
	}
}

func (m *mistakes) checkStruct(path string, text []byte, want reflect.Type) {
	var entries map[string]json.RawMessage
	if !m.decode(path, text, &entries) {
		return
	}
	fields := fieldsOf(want)
	for _, name := range slices.Sorted(maps.Keys(entries)) {
		if !slices.ContainsFunc(fields, func(f field) bool { return f.name == name }) {
			m.add(path+"."+name, "unknown field `"+name+"`")
		}
	}
	for _, field := range fields {
		if entry, ok := entries[field.name]; ok {
			m.check(path+"."+field.name, entry, field.want)
		} else if !field.isOptional {
			m.add(path, "missing field `"+field.name+"`")
		}
	}
}

func (m *mistakes) decode(path string, text []byte, into any) bool {
	err := json.Unmarshal(text, into)
	var mismatch *json.UnmarshalTypeError
	if errors.As(err, &mismatch) {
		m.add(path, "expected "+describe(mismatch.Type)+", not "+mismatch.Value)
	} else if err != nil {
		m.add(path, err.Error())
	}
	return err == nil
}

func describe(want reflect.Type) string {
	switch want.Kind() {
	case reflect.Struct, reflect.Map:
		return "an object"
	case reflect.Slice, reflect.Array:
		return "a list"
	default:
		return want.String()
	}
}

type field struct {
	name       string
	want       reflect.Type
	isOptional bool
}

// The fields that encoding/json fills, including those of embedded structs.
func fieldsOf(record reflect.Type) (fields []field) {
	for i := range record.NumField() {
		declared := record.Field(i)
		tag := strings.Split(declared.Tag.Get("json"), ",")
		name, options, inner := tag[0], tag[1:], declared.Type
		isPointer := inner.Kind() == reflect.Pointer
		if isPointer {
			inner = inner.Elem()
		}
		if declared.Anonymous && name == "" && inner.Kind() == reflect.Struct {
			fields = append(fields, fieldsOf(inner)...)
		} else if declared.IsExported() && name != "-" {
			if slices.Contains(options, "string") {
				declared.Type = reflect.TypeFor[string]()
			}
			isOptional := isPointer || slices.Contains(options, "omitempty") || slices.Contains(options, "omitzero")
			fields = append(fields, field{cmp.Or(name, declared.Name), declared.Type, isOptional})
		}
	}
	return fields
}
