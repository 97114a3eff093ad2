package monitor

import (
	"fmt"
	"maps"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/execstore/mongostore/internal/admin"
)

// The minimum and maximum of the query parameter "refresh", and the value in the link that turns reloading on.
const (
	minRefreshSeconds     = 2
	maxRefreshSeconds     = 3600
	defaultRefreshSeconds = 5
)

// autoRefresh is the template data for reloading a page. The zero value offers no reloading.
type autoRefresh struct {
	Seconds   int    // 0 if the page does not reload
	ReloadURL string // lacks the parameter "done", so that a reload does not repeat the notice of an action
	ToggleURL string
}

// parseAutoRefresh reads the query parameter "refresh": seconds, a duration such as "1m", or "0" or "off".
func parseAutoRefresh(query url.Values) (autoRefresh, error) {
	rest := maps.Clone(query)
	rest.Del("done")
	rest.Del("refresh")
	urlWith := func(seconds int) string {
		return strings.TrimSuffix(fmt.Sprintf("?refresh=%d&%s", seconds, rest.Encode()), "&")
	}
	typed := strings.ToLower(removeRunes(query.Get("refresh"), admin.IsSpaceOrInvisible))
	if typed == "" || typed == "0" || typed == "off" {
		return autoRefresh{ToggleURL: urlWith(defaultRefreshSeconds)}, nil
	}
	seconds, err := strconv.Atoi(typed)
	if d, durationErr := time.ParseDuration(typed); durationErr == nil && d%time.Second == 0 {
		seconds = int(min(d.Seconds(), maxRefreshSeconds+1))
		err = nil
	}
	if err != nil || seconds < minRefreshSeconds || seconds > maxRefreshSeconds {
		text := fmt.Sprintf(`The parameter "refresh" must be a whole number of seconds from %d to %d, or "off".`, minRefreshSeconds, maxRefreshSeconds)
		return autoRefresh{}, invalidRequestError(text)
	}
	return autoRefresh{seconds, urlWith(seconds), "?" + rest.Encode()}, nil
}
