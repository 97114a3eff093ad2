package monitor

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"embed"
	"encoding/base64"
	"html/template"
	"net/http"
	"slices"
	"strings"
)

//go:embed pages
var embeddedFiles embed.FS

var templates = template.Must(template.New("").Funcs(template.FuncMap{
	"link": pageURL, "scoped": strings.Clone, "scope": func() string { return "" }, // placeholders, which scopeTemplates replaces
	"isQueue": func() bool { return false }, "command": func(string, ...string) string { return "" }, "joinNames": joinNames,
	"errorText": escapeErrorText, "text": escapeAndTruncateLine, "formatCount": formatCount, "escapeFilter": escapeFilterValue,
	"formatBytes": formatBytes, "statusClass": statusCSSClass, "assetURL": assetURL,
	"escapeItem": escapeListItem, "signalField": signalFieldValue, "firstLine": firstLine, "collapseSpaces": collapseSpaces,
	"groupDigits": groupDigits, "formatPeriod": formatPeriod, "describeDamage": describeDamage, "contains": slices.Contains[[]string],
}).ParseFS(embeddedFiles, "pages/*.html"))

// layoutData is the value passed to every page template. Its Data field is specific to the page, and the
// other fields are common to all pages.
type layoutData struct {
	MayOperate, MayAdminister bool // which buttons the page offers

	Title      string
	IsSiteWide bool // the page covers all parts
	Switcher   *partSwitcher
	Tabs       []navTab
	Now        timeView
	Search     string // value of the search field
	Executions bool   // Executions and Outbox report which stores are configured
	Outbox     bool
	Runs       bool // the executions are runs of package flow
	Database   string
	Notice     notice
	Elsewhere  findingList // its URLs already have the parameter "queue"
	Refresh    autoRefresh
	Data       any
}

// contentSecurityPolicy allows only the monitor's own stylesheet, icon and form targets.
const contentSecurityPolicy = "default-src 'none'; style-src 'self'; img-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'"

// setResponseHeaders sets the content type and the security headers.
func setResponseHeaders(w http.ResponseWriter, contentType string) {
	h := w.Header()
	h.Set("Content-Type", contentType)
	h.Set("Content-Security-Policy", contentSecurityPolicy)
	// With "no-referrer", browsers would hide the Origin of form submissions, which the CSRF check needs.
	h.Set("Referrer-Policy", "same-origin")
	h.Set("X-Content-Type-Options", "nosniff")
	h.Set("Cache-Control", "no-store")
}

// renderPage buffers the page before sending it, so that a template error cannot produce a partial page.
func (m *monitor) renderPage(w http.ResponseWriter, r *pageRequest, name string, page loadedPage) {
	var body bytes.Buffer
	err := m.templates().ExecuteTemplate(&body, cmp.Or(page.templateName, name)+".html", m.newLayoutData(r, name, page))
	if err != nil {
		http.Error(w, "Cannot render the page: "+err.Error(), http.StatusInternalServerError)
		return
	}
	setResponseHeaders(w, "text/html; charset=utf-8")
	w.WriteHeader(cmp.Or(page.httpStatus, http.StatusOK))
	_, _ = body.WriteTo(w) // fails only if the client has disconnected
}

func (m *monitor) newLayoutData(r *pageRequest, name string, page loadedPage) layoutData {
	d := layoutData{
		Title: page.title, Now: r.newTimeView(r.now), Notice: m.noticeFor(r.query.Get("done")), Refresh: r.refresh, Data: page.templateData,
		MayOperate: r.level >= Operate, MayAdminister: r.level >= Administer, Elsewhere: r.elsewhere,
		IsSiteWide: r.isSiteWide || m.isEmpty() && m.site.hasOverview(),
	}
	if d.IsSiteWide {
		d.Switcher = m.site.newPartSwitcher(nil)
		d.Database = databaseNames(m.site.parts()...)
		d.Search = r.query.Get("id")
		return d
	}
	d.Switcher = m.site.newPartSwitcher(m)
	d.Tabs = m.navTabs(pageRoutes[name].navTabName)
	d.Database = m.databaseName()
	d.Search = r.query.Get("prefix")
	if name == "search" {
		d.Search = r.query.Get("id")
	}
	d.Executions = m.executionStore != nil
	d.Outbox = m.outboxStore != nil
	d.Runs = m.runs != nil
	return d
}

func (m *monitor) renderError(w http.ResponseWriter, r *pageRequest, pageErr *pageError) {
	pageErr = pageErr.inWordsOf(m)
	m.renderPage(w, r, "problem", loadedPage{title: pageErr.Title, httpStatus: pageErr.Code, templateData: pageErr})
}

// assetContentTypes lists the embedded files that may be served, with their content types.
var assetContentTypes = map[string]string{
	"style.css": "text/css; charset=utf-8", "run.css": "text/css; charset=utf-8",
	"runs.css": "text/css; charset=utf-8", "icon.svg": "image/svg+xml",
}

// assetURL returns an embedded file's URL, with a content hash so that browsers can cache it forever.
func assetURL(name string) string { return pageURL("", "file", name, "is", assetHash(name)) }

func assetHash(file string) string {
	text, _ := embeddedFiles.ReadFile("pages/" + file) // reading an embedded file cannot fail
	sum := sha256.Sum256(text)
	return base64.RawURLEncoding.EncodeToString(sum[:6])
}

func serveAsset(w http.ResponseWriter, r *pageRequest) {
	name := r.query.Get("file")
	if assetContentTypes[name] == "" {
		http.Error(w, "File not found.", http.StatusNotFound)
		return
	}
	setResponseHeaders(w, assetContentTypes[name])
	// The parameter "is" holds the content hash. If it differs, the page came from another build, for example during a rolling deploy. The
	// browser must then not cache this build's file under that URL.
	if r.query.Get("is") == assetHash(name) {
		w.Header().Set("Cache-Control", "max-age=31536000, immutable")
	}
	text, _ := embeddedFiles.ReadFile("pages/" + name) // reading an embedded file cannot fail
	_, _ = w.Write(text)                               // fails only if the client has disconnected
}
