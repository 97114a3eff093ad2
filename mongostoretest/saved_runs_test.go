package mongostoretest_test

import (
	"encoding/json"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/text/encoding/unicode"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
)

func readText(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	require.NoError(t, err)
	return string(text)
}

func writeTempFile(t *testing.T, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "runs.json")
	require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
	return path
}

func TestCheckRunsReadsFormat1(t *testing.T) {
	t.Parallel()
	requireVariedVerdicts(t, nil, variedRunsPath)
}

// requireVariedVerdicts checks unchanged and changed code against a file with the runs of startVariedRuns.
func requireVariedVerdicts(t *testing.T, codec mongostore.Codec, path string) {
	t.Helper()
	for renamed, want := range map[string]string{
		"":         "",
		"child":    `run "parent" does not reach "child child", "start child"`,
		"pay":      `run "undoing": action "pay" of step "deposit" is not registered`,
		"key":      `run "limited" does not reach`,
		"quote":    `run "rewound" does not reach "step draft", "step quote";`,
		"approved": `run "signalled" does not reach "signal approved#1"`,
	} {
		d := newDeployment(t, codec, variedOptions())
		registerVaried(d.Engine, purchase{4200}, renamed)
		output := d.check(t, path)
		require.Equal(t, want == "", output == "", "%s: %s", renamed, output)
		require.Contains(t, output, want)
	}
	d := newDeployment(t, codec, variedOptions())
	registerVaried(d.Engine, struct{ Amount int }{}, "")
	require.Regexp(t, `run "undoing": .* has the member "Cents"`, d.check(t, path))
}

func TestSaveRunsOfEveryKind(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "executes many workflows")
	for name, codec := range map[string]mongostore.Codec{"JSON": nil, "custom codec": reversingCodec{}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			d, dir := newDeployment(t, codec, variedOptions()), t.TempDir()
			startVariedRuns(t, d)
			path, again := filepath.Join(dir, "new", "testdata", "runs.json"), filepath.Join(dir, "again.json")
			mongostoretest.SaveRuns(t, d.Engine, path)
			mongostoretest.SaveRuns(t, d.Engine, again)
			text := readText(t, path)
			require.Equal(t, text, readText(t, again))
			require.Contains(t, text, "the bank is <down>")
			require.Equal(t, codec == nil, strings.Contains(text, `"json": "{\"Cents\":4200}"`))

			var file struct {
				Runs []struct{ Snapshot mongostore.Header }
			}
			require.NoError(t, json.Unmarshal([]byte(text), &file))
			var ids []string
			for _, run := range file.Runs {
				ids = append(ids, run.Snapshot.ID)
			}
			require.Equal(t, []string{"child", "kept", "limited", "new", "parent", "rewound", "signalled", "undoing"}, ids)
			requireVariedVerdicts(t, codec, path)
		})
	}
}

func TestCheckRunsAgreesWithCheckReplay(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "checks many deploys")
	old, path := newDeployment(t, nil, flow.Options{}), filepath.Join(t.TempDir(), "runs.json")
	order, ids := registerOrder[purchase](old.Engine, "shipped", "reserve", "charge"), []string{"order-1", "order-2"}
	for _, id := range ids {
		_, err := order.Start(t.Context(), id, purchase{4200})
		require.NoError(t, err)
	}
	old.clock.RunFor(t, time.Hour, old.Engine)
	mongostoretest.SaveRuns(t, old.Engine, path)

	type wider struct{ Cents, Tax int }
	type renamed struct{ Amount int }
	for _, deploy := range []struct {
		register func(*flow.Engine)
		want     string
	}{
		{func(e *flow.Engine) { registerOrder[purchase](e, "shipped", "charge", "reserve") }, ""},
		{func(e *flow.Engine) { registerOrder[wider](e, "shipped", "reserve", "charge") }, ""},
		{func(e *flow.Engine) { registerOrder[purchase](e, "shipped", "reserve", "bill") }, `"step charge"`},
		{func(e *flow.Engine) { registerOrder[purchase](e, "sent", "reserve", "charge") }, `"signal shipped#1"`},
		{func(e *flow.Engine) { registerOrder[renamed](e, "shipped", "reserve", "charge") }, `the member "Cents"`},
		{func(*flow.Engine) {}, `workflow "order" is not registered`},
	} {
		e := storetest.NewEngine(t, old.store, flow.Options{})
		deploy.register(e)
		want := ""
		for _, id := range ids {
			if err := e.CheckReplay(t.Context(), id); deploy.want == "" {
				require.NoError(t, err)
			} else {
				require.ErrorContains(t, err, deploy.want)
				want += "mongostoretest: the code cannot continue a run in " + path + ": " + err.Error() + "\n"
			}
		}
		require.Equal(t, want, failureOutput(t, func(tb testing.TB) { mongostoretest.CheckRuns(tb, e, path) }))
	}
}

func TestSaveRunsFailures(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sets up an engine")
	d, existing, path := newDeployment(t, nil, flow.Options{}), writeTempFile(t, "earlier runs"), filepath.Join(t.TempDir(), "runs.json")
	save := func(e *flow.Engine, path string) string {
		return failureOutput(t, func(tb testing.TB) { mongostoretest.SaveRuns(tb, e, path) })
	}
	require.Contains(t, save(nil, path), "the engine is nil")
	require.Contains(t, save(d.Engine, path), path+": the engine has no unfinished run")
	require.NoFileExists(t, path)

	_, err := registerOrder[purchase](d.Engine, "shipped").Start(t.Context(), "order-1", purchase{4200})
	require.NoError(t, err)
	require.Contains(t, save(d.Engine, existing), existing+" exists, and SaveRuns never overwrites")
	require.Contains(t, save(d.Engine, filepath.Join(existing, "runs.json")), "cannot save runs to "+existing)
	require.Contains(t, save(d.Engine, ""), "cannot save runs")
	require.Equal(t, "earlier runs", readText(t, existing))
}

func TestCheckRunsValidatesTheFile(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "checks many files")
	d, valid := newDeployment(t, nil, flow.Options{}), readText(t, orderRunsPath)
	registerOrder[purchase](d.Engine, "shipped", "charge")
	edit := func(before, after string) string {
		require.Contains(t, valid, before)
		return strings.Replace(valid, before, after, 1)
	}
	withUnknownMembers := regexp.MustCompile(`"(format|snapshot|id|kind)":`).ReplaceAllString(valid, `"later": [{}], $0`)
	inUTF16, err := unicode.UTF16(unicode.LittleEndian, unicode.UseBOM).NewEncoder().String(valid)
	require.NoError(t, err)
	for _, text := range []string{"\uFEFF" + strings.ReplaceAll(valid, "\n", "\r\n"), inUTF16, withUnknownMembers} {
		require.Empty(t, d.check(t, writeTempFile(t, text)))
	}

	const remedy = "; restore the file from version control, or create it with SaveRuns"
	for want, texts := range map[string][]string{
		"cannot read runs from PATH: .*" + remedy: {
			"", valid[:len(valid)/2], valid + valid, "[]", `{"format": "1"}`, `{"format": 1, "runs": {}}`, edit("WAITING", "\xff"),
		},
		"PATH has no format number or no runs" + remedy: {"null", "{}", `{"format": 1, "runs": []}`, edit(`"format": 1,`, "")},
		"PATH has format 2, .*; upgrade mongostore":     {edit(`"format": 1`, `"format": 2`), `{"runs": {}, "format": 2}`},
		`PATH has runs of the queue "mail"`:             {edit(`"format": 1`, `"format": 1, "queue": "mail"`)},
		"run 1 in PATH is damaged: .*" + remedy: {
			edit(`"runs": [`, `"runs": [null,`), edit(`"runs": [`, `"runs": [7,`), edit(`"snapshot"`, `"x"`), edit(`"id"`, `"x"`),
			edit(`"definition_id"`, `"x"`), edit(`"generation"`, `"x"`), edit(`"generation": "`, `"generation": "z`),
			edit(`"WAITING"`, `"DONE"`), edit(`"input"`, `"x"`), edit(`4200}`, `4200`), edit(`"checkpoints"`, `"x"`),
			edit(`"checkpoints": [`, `"checkpoints": [null,`), edit(`"name"`, `"x"`), edit(`"kind": "result"`, `"kind": "later"`),
			edit(`"checkpoints": [`, `"checkpoints": [{"name": "step charge", "kind": "result"},`),
			edit(`"checkpoints": [`, `"checkpoints": [{"name": "keep charge", "kind": "keep"},`),
			edit(`"checkpoints": [`, `"checkpoints": [{"name": "now x", "kind": "result", "data": {"json": "{"}},`),
			edit(`"seq": `, `"seq": "1", "x": `),
		},
	} {
		for _, text := range texts {
			path := writeTempFile(t, text)
			require.Regexp(t, want, strings.ReplaceAll(d.check(t, path), path, "PATH"), text)
		}
	}
	require.Regexp(t, "cannot read runs from testdata/missing.json: .*"+remedy, d.check(t, "testdata/missing.json"))
	require.Regexp(t, "cannot read runs from testdata: .*"+remedy, d.check(t, "testdata"))
	require.Contains(t, failureOutput(t, func(tb testing.TB) { mongostoretest.CheckRuns(tb, nil, orderRunsPath) }), "the engine is nil")
}
