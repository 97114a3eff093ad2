package interop

import (
	"bytes"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow/cron"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

type cronField struct {
	min, max int
	names    []string // from min on
}

var cronFields = []cronField{
	{0, 59, nil}, {0, 23, nil}, {1, 31, nil},
	{1, 12, strings.Fields("jan FEB mar APR may JUN jul AUG sep OCT nov DEC")},
	{0, 7, strings.Fields("SUN mon TUE wed THU fri SAT")},
}

func (f cronField) format(random *rand.Rand, value int) string {
	if i := value - f.min; i < len(f.names) && random.IntN(2) == 0 {
		return f.names[i]
	}
	return strconv.Itoa(value)
}

func (f cronField) randomItem(random *rand.Rand) string {
	first := f.min + random.IntN(f.max-f.min)
	last, step := first+1+random.IntN(f.max-first), 2+random.IntN(f.max-1)
	switch random.IntN(5) {
	case 0:
		return fmt.Sprintf("*/%d", step)
	case 1:
		return f.format(random, first) + "-" + f.format(random, last)
	case 2:
		return fmt.Sprintf("%s-%s/%d", f.format(random, first), f.format(random, last), step)
	case 3:
		return f.format(random, first)
	}
	return f.format(random, last)
}

// randomCronSpec returns an expression, and its equivalent for cronsim. That follows Vixie cron, in which a day field that begins
// with "*/" counts as unrestricted.
func randomCronSpec(random *rand.Rand) (spec, forCronsim string) {
	var fields []string
	for _, f := range cronFields {
		var items []string
		for range random.IntN(3) {
			items = append(items, f.randomItem(random))
		}
		if items == nil {
			items = []string{"*"}
		}
		fields = append(fields, strings.Join(items, ","))
	}
	spec = strings.Join(fields, " ")
	if fields[2] != "*" && fields[4] != "*" {
		fields[2], fields[4] = strings.Replace(fields[2], "*", "1-31", 1), strings.Replace(fields[4], "*", "0-7", 1)
	}
	return spec, strings.Join(fields, " ")
}

// TestCronAgreesWithCronsim compares package cron with a Python library that shares no code with its parser.
func TestCronAgreesWithCronsim(t *testing.T) {
	t.Parallel()
	python, random := requirePython(t), rand.New(rand.NewPCG(mongotest.Seed(t), 0))
	type query struct {
		Spec  string `json:"spec"`
		After int64  `json:"after"`
	}
	specs, queries := make([]string, 1000), make([]query, 1000)
	for i := range specs {
		specs[i], queries[i].Spec = randomCronSpec(random)
		queries[i].After = random.Int64N(time.Date(2110, 1, 1, 0, 0, 0, 0, time.UTC).Unix())
	}
	input, err := json.Marshal(queries)
	require.NoError(t, err)
	cmd := pythonCommand(t.Context(), python, "cron_times.py")
	cmd.Stdin, cmd.Stderr = bytes.NewReader(input), os.Stderr
	output, err := cmd.Output()
	require.NoError(t, err)
	var want [][]int64
	require.NoError(t, json.Unmarshal(output, &want))

	compared := 0
	for i, spec := range specs {
		next, err := cron.Parse(spec, time.UTC)
		if want[i] == nil { // cronsim rejects a day such as February 30 even if the day of week can match
			assert.Equal(t, strings.HasSuffix(spec, " *"), err != nil, "%q: %v", spec, err)
			continue
		}
		require.NoError(t, err, spec)
		var got []int64
		for at := next(time.Unix(queries[i].After, 0)); len(got) < 5; at = next(at) {
			got = append(got, at.Unix())
		}
		assert.Equal(t, want[i], got, "%q after %d", spec, queries[i].After)
		compared++
	}
	t.Logf("compared the times of %d expressions; cronsim rejects the others", compared)
	require.Greater(t, compared, 950)
}
