package mongostoretest_test

import (
	"encoding/json"
	"maps"
	"math"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestCheckRunsReportsACheckpointWhoseNameContradictsItsKind(t *testing.T) {
	t.Parallel()
	d := newDeployment(t, nil, variedOptions())
	registerVaried(d.Engine, purchase{4200}, "")
	valid := readText(t, variedRunsPath)
	for _, name := range []string{"deposit", "sleep deposit", "retry 1 deposit", "action"} {
		path := writeTempFile(t, strings.ReplaceAll(valid, `"name": "action deposit"`, `"name": "`+name+`"`))
		require.Contains(t, d.check(t, path), `is damaged: the checkpoint "`+name+`"`)
	}
}

func TestCheckRunsReportsAnImpossibleNumberOfResumes(t *testing.T) {
	t.Parallel()
	d := newDeployment(t, nil, variedOptions())
	registerVaried(d.Engine, purchase{}, "")
	valid := readText(t, variedRunsPath)
	for _, member := range []string{`"resumes": {"deposit": 1000000000000}`, `"resumed_children": {"child": -1}`} {
		path := writeTempFile(t, strings.ReplaceAll(valid, `"snapshot": {`, `"snapshot": {`+member+","))
		require.Contains(t, d.check(t, path), "is damaged: ", member)
	}
}

// jsonSlot is a member of an object, or an element of an array, in a decoded JSON value.
type jsonSlot struct {
	name  string // of the member, or of the array
	value any
	set   func(any)
}

// slotsOf returns the slots in v, in a fixed order.
func slotsOf(name string, v any) (slots []jsonSlot) {
	switch v := v.(type) {
	case map[string]any:
		for _, key := range slices.Sorted(maps.Keys(v)) {
			slots = append(slots, jsonSlot{key, v[key], func(to any) { v[key] = to }})
			slots = append(slots, slotsOf(key, v[key])...)
		}
	case []any:
		for i := range v {
			slots = append(slots, jsonSlot{name, v[i], func(to any) { v[i] = to }})
			slots = append(slots, slotsOf(name, v[i])...)
		}
	}
	return slots
}

func slotsNamed(slots []jsonSlot, names ...string) []jsonSlot {
	return slices.DeleteFunc(slices.Clone(slots), func(slot jsonSlot) bool { return !slices.Contains(names, slot.name) })
}

func decodeJSON(t *testing.T, text string) (v any) {
	t.Helper()
	decoder := json.NewDecoder(strings.NewReader(text))
	decoder.UseNumber()
	require.NoError(t, decoder.Decode(&v))
	return v
}

// mutateJSON changes one slot of v. Most new values come from donors, the slots of a valid file, so that the result usually still decodes.
func mutateJSON(t *testing.T, random *rand.Rand, v any, donors []jsonSlot) {
	t.Helper()
	pick := func(slots []jsonSlot) jsonSlot { return slots[random.IntN(len(slots))] }
	copyOf := func(slot jsonSlot) any {
		text, err := json.Marshal(slot.value)
		require.NoError(t, err)
		return decodeJSON(t, string(text))
	}
	slots := slotsOf("", v)
	if names := slotsNamed(slots, "name", "kind"); len(names) > 0 && random.IntN(3) == 0 { // these tie the checkpoints together
		slots = names
	}
	slot := pick(slots)
	namesakes := slotsNamed(donors, slot.name)
	object, isObject := slot.value.(map[string]any)
	odd := []any{nil, "", "x", "-1", "0", "1000000000000", "null", "[]", 0, -1, math.MaxInt64, true, []any{}, map[string]any{}}
	switch choice := random.IntN(4); {
	case choice == 0 || len(namesakes) == 0:
		slot.set(odd[random.IntN(len(odd))])
	case choice == 1 && isObject:
		donor := pick(donors)
		object[donor.name] = copyOf(donor)
	default:
		slot.set(copyOf(pick(namesakes)))
	}
}

func TestCheckRunsNeverPanics(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "checks many files")
	const seeds = 1000
	valid := readText(t, variedRunsPath)
	donors := slotsOf("", decodeJSON(t, valid))
	var file struct{ Runs []json.RawMessage }
	require.NoError(t, json.Unmarshal([]byte(valid), &file))
	path := writeTempFile(t, "")
	opts := variedOptions()
	d := newDeployment(t, nil, opts)
	registerVaried(d.Engine, purchase{}, "")
	for seed := range uint64(seeds) {
		random := rand.New(rand.NewPCG(seed, 0))
		run := decodeJSON(t, string(file.Runs[random.IntN(len(file.Runs))]))
		for range 1 + random.IntN(3) {
			mutateJSON(t, random, run, donors)
		}
		text, err := json.Marshal(map[string]any{"format": 1, "queue": opts.Queue, "runs": []any{run}})
		require.NoError(t, err)
		require.NoError(t, os.WriteFile(path, text, 0o600))

		output := strings.ReplaceAll(d.check(t, path), path, "")
		require.NotContains(t, output, "panic", "seed %d: %s", seed, text)
	}
}
