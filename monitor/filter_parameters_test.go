package monitor_test

import (
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/tests/monitortest"
)

func TestFilterThatIsNotUnderstoodIsRefused(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	runs := monitortest.NewRuns(t, nil)
	runs.Start(t, "waits", nil, monitortest.WaitForever)
	h := monitor.New(runs.Engine.Store(), monitor.Options{Authorize: monitortest.Administer})
	form := previewForm(t, h, cancelPreviewURL, "Cancel 1 run")
	form.Set("phrase", "cancel all")
	for filter, field := range map[string]string{
		"&worklfow=order": "worklfow", "&customer=bob": "customer", "&cause=timeout": "cause", "&FAILED": "FAILED", "&%3Cb%3E=1": "&lt;b&gt;",
		"&definition=50%": "definition", "&prefix=a;b": "prefix", "&prefix=&prefix=a": "prefix", "&definition=a&workflow=b": "workflow",
	} {
		for _, reply := range []monitortest.Response{
			monitortest.Get(t, h, runListURL+filter), monitortest.Get(t, h, cancelPreviewURL+filter),
			monitortest.Get(t, h, resumePreviewURL+filter), post(t, h, cancelPreviewURL+filter, form),
		} {
			require.Equal(t, http.StatusBadRequest, reply.Code, filter)
			require.Contains(t, reply.Body, "“"+field+"”", filter)
			require.NotContains(t, reply.Body, "Cancel ", filter)
		}
	}
	require.Equal(t, http.StatusBadRequest, post(t, h, "/?customer=bob", form).Code, "a page that is not a list checks no filter")
	require.Contains(t, submitPreview(t, h, cancelPreviewURL, form), "1 run was asked to cancel.", "no refused form has cancelled it")
}

func TestEveryListRefusesAFilterThatItLacks(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := monitortest.NewSite(t)
	h := monitor.New(s.Store, monitor.Options{Authorize: monitortest.Administer, Outbox: s.Outbox, Engines: s.Engines()})
	for address, field := range map[string]string{
		"executions&period=hour": "period", "executions&preview=cancel": "preview", "stuck&definition=a": "definition",
		"paused&label=a%3Db": "label", "finished&status=FAILED": "status", "running&prefix=a": "prefix", "dead&handler=a": "handler",
		"dead&group=a&cause=b": "cause", "failing&key=a": "key", "deliveries&hander=a": "hander", "deliveries&cause=a": "cause",
		"outbox&handler=a": "handler", "stuck&queue=-&label=a": "label", "schedules&queue=-&name=a": "name", "limits&queue=-&label=a": "label",
	} {
		reply := monitortest.Get(t, h, "/?page="+address)
		require.Equal(t, http.StatusBadRequest, reply.Code, address)
		require.Contains(t, reply.Body, "“"+field+"”", address)
	}
}
