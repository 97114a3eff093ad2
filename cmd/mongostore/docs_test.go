package main

import (
	"os"
	"reflect"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/runs/runquery"
)

func TestDocsListEveryCommandAndJSONField(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("../../docs/command.md")
	require.NoError(t, err)
	for _, c := range subcommands {
		require.Regexp(t, "(?m)^\\| [^|]*`"+c.name+"[` ]", string(text), "the first cell of a row must name the subcommand")
	}
	for _, v := range []any{
		finding{}, monitorStarted{}, executionRow{}, pendingOrDeadEntry{}, executionDetails{}, eventDetails{}, changeResult{}, errorCauseCount{},
		itemRow{}, checkpointRow{}, pendingCall{}, rejectedSignal{}, blockedDescendant{}, limitRow{}, declaredQuotas{}, keyRow{}, quotaRow{},
		scheduleRow{}, attemptRow{}, slotRow{}, runDetails{}, requestRow{},
		runquery.Preview{}, runquery.Section{}, runquery.PreviewCall{}, runquery.RedoPreview{}, runquery.TextCounts{}, runquery.TextCount{},
	} {
		for _, f := range reflect.VisibleFields(reflect.TypeOf(v)) {
			if name, _, _ := strings.Cut(f.Tag.Get("json"), ","); name != "" && name != "-" {
				require.Contains(t, string(text), "`"+name+"`")
			}
		}
	}
}
